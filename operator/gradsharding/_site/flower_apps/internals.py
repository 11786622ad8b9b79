"""Import Flower, and keep every use of what it does not document in one place.

Importing this module raises SetupError unless a fitting Flower is installed.
"""

import inspect
import os
import time
from annotationlib import Format
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from typing import Any

from gradsharding._site.flower_apps.instructions import EVALUATE, TRAIN
from gradsharding._site.flower_apps.project import Config
from gradsharding._site.joining.errors import SetupError

OLDEST_VERSION = "1.29"
TESTED_VERSION = "1.47"

# Flower and its datasets library read these when they are imported.
os.environ["FLWR_TELEMETRY_ENABLED"] = "0"
os.environ["FLWR_DISABLE_UPDATE_CHECK"] = "1"


@contextmanager
def _requiring_flower() -> Iterator[None]:
    try:
        yield
    except (ImportError, AttributeError, KeyError, TypeError) as error:
        raise SetupError(
            f"Flower is missing, or lacks something that --flower needs ({error}). It works with "
            f"{OLDEST_VERSION} to {TESTED_VERSION}: run pip install 'flwr=={TESTED_VERSION}.*'."
        ) from None


with _requiring_flower():
    from flwr import app as records
    from flwr.clientapp import ClientApp
    from flwr.common import Code, EvaluateRes, FitRes, Parameters, Status, serde
    from flwr.proto.recorddict_pb2 import RecordDict as StoredRecords
    from flwr.server import History, Server
    from flwr.server.workflow import DefaultWorkflow
    from flwr.serverapp import ServerApp
    from flwr.serverapp.strategy import Result, Strategy

try:
    from flwr.supercore.task_identity import TaskIdentity
except ModuleNotFoundError:  # The messages of Flower 1.29 and 1.36 need no identity.
    TaskIdentity = None

__all__ = ["ClientApp", "History", "Parameters", "Result", "Server", "ServerApp", "records"]

RUN_ID = 1
SERVER_NODE = 1
GET_PARAMETERS = "get_parameters"
LEGACY_WEIGHT = "num_examples"
NUMPY = "numpy.ndarray"
"""Flower's name for an array in the ``.npy`` format."""

_LEGACY_PREFIXES = {TRAIN: "fit", EVALUATE: "evaluate", GET_PARAMETERS: "getparameters"}
_MESSAGE_SECONDS = 365 * 24 * 3600.0
_SECURE_AGGREGATION = (
    "the app uses Flower's SecAgg or SecAgg+, which needs Flower's server. To keep the updates "
    "hidden, remove its workflow and its mod, and create the series with --secure."
)


def new_context(node: int, node_config: Config, run_config: Config, state: Any) -> Any:
    """Return an app's context, and set the identity that every new message reads."""
    with _requiring_flower():
        if TaskIdentity is not None:
            TaskIdentity.run_id = RUN_ID
            TaskIdentity.task_id = 1
            TaskIdentity.node_id = node
        return records.Context(RUN_ID, node, node_config, state, run_config)


def new_message(content: Config, kind: str, node: int, number: int) -> Any:
    """Build the message that a node would receive in a round."""
    with _requiring_flower():
        metadata = records.Metadata(
            run_id=RUN_ID,
            message_id=f"{kind}-{number}",
            src_node_id=SERVER_NODE,
            dst_node_id=node,
            reply_to_message_id="",
            group_id=str(number),
            created_at=time.time(),
            ttl=_MESSAGE_SECONDS,
            message_type=kind,
        )
        return records.Message(content=records.RecordDict(content), metadata=metadata)


def new_reply(content: Any, kind: str, node: int, number: int) -> Any:
    """Build the message that a strategy would receive from a node."""
    return records.Message(content, reply_to=new_message({}, kind, node, number))


def valid_replies(strategy: Any, replies: Any) -> list[Any]:
    """Filter training replies as Flower's strategies do first. A subclass may override that step."""
    valid, _ = strategy._check_and_log_replies(replies, is_train=True)
    return list(valid)


def legacy_keys(kind: str) -> tuple[str, str]:
    """Return the names of the records in which a ``NumPyClient`` gets its arrays and config."""
    prefix = _LEGACY_PREFIXES[kind]
    return f"{prefix}ins.parameters", f"{prefix}ins.config"


def legacy_failure(content: Any, kind: str) -> str | None:
    """Return why a ``NumPyClient`` has no result, such as a method that it lacks."""
    with _requiring_flower():
        status = content[f"{_LEGACY_PREFIXES[kind]}res.status"]
        return str(status["message"]) if status["code"] else None


def legacy_metrics(content: Any, kind: str) -> Config:
    """Return a ``NumPyClient``'s metrics, with its loss and its ``LEGACY_WEIGHT``."""
    prefix = f"{_LEGACY_PREFIXES[kind]}res"
    with _requiring_flower():
        loss = content.get(f"{prefix}.loss", {})
        return {**content[f"{prefix}.metrics"], **loss, **content[f"{prefix}.num_examples"]}


def legacy_result(content: Any, kind: str) -> Any:
    """Return a ``NumPyClient``'s reply as a ``FitRes`` or an ``EvaluateRes``."""
    prefix = f"{_LEGACY_PREFIXES[kind]}res"
    status = Status(Code.OK, content[f"{prefix}.status"]["message"])
    weight = content[f"{prefix}.num_examples"][LEGACY_WEIGHT]
    metrics = dict(content[f"{prefix}.metrics"])
    if kind == EVALUATE:
        return EvaluateRes(status, content[f"{prefix}.loss"]["loss"], weight, metrics)
    tensors = [array.data for array in content.get(f"{prefix}.parameters", {}).values()]
    return FitRes(status, Parameters(tensors, NUMPY), weight, metrics)


def check_client(client: Any) -> None:
    """Raise SetupError if a ClientApp needs messages that no round sends."""
    with _requiring_flower():
        mods = {getattr(mod, "__name__", "") for mod in client._mods}
        handlers = set(client._registered_funcs)
    if mods & {"secagg_mod", "secaggplus_mod"}:
        raise SetupError(_SECURE_AGGREGATION)
    if handlers and handlers.isdisjoint({"train.default", "evaluate.default"}):
        raise SetupError(
            f"the ClientApp handles only custom message types ({', '.join(sorted(handlers))}), "
            "which no round sends. Register a function with a plain @app.train()."
        )


def serialize_state(state: Any) -> bytes:
    """Serialize ``context.state`` as Flower does between its processes."""
    with _requiring_flower():
        return bytes(serde.recorddict_to_proto(state).SerializeToString())


def parse_state(data: bytes) -> Any:
    """Reverse ``serialize_state``. No bytes make an empty state."""
    return serde.recorddict_from_proto(StoredRecords.FromString(data))


def is_strategy(value: object) -> bool:
    """Check whether a value is a strategy of either API."""
    return isinstance(value, Strategy) or hasattr(type(value), "aggregate_fit")


@contextmanager
def intercepting(
    on_start: Callable[[Any, Config], Any],
    on_fit: Callable[[Any, Config], Any],
    reject: Callable[[str], None],
) -> Iterator[None]:
    """Replace ``Strategy.start`` and the legacy ``Server.fit``, and reject workflows.

    The first two callbacks receive the object, and the call's arguments by name.
    """

    def on_workflow(workflow: Any, _arguments: Config) -> None:
        if any("SecAgg" in base.__name__ for base in type(workflow.fit_workflow).__mro__):
            reject(_SECURE_AGGREGATION)
        reject(
            "the ServerApp runs a workflow, which needs Flower's server. "
            "Return its strategy from a server_fn instead."
        )

    with ExitStack() as stack:
        with _requiring_flower():
            for owner in {Strategy, *_with_own_loop(Strategy)}:
                stack.enter_context(_replacing(owner, "start", on_start))
            stack.enter_context(_replacing(Server, "fit", on_fit))
            stack.enter_context(_replacing(DefaultWorkflow, "__call__", on_workflow))
        yield


def has_own_loop(strategy: Any) -> bool:
    """While ``intercepting``, check whether that has replaced a ``start`` of the app's own."""
    starts = [vars(base).get("start") for base in type(strategy).__mro__ if base is not Strategy]
    return any(getattr(start, "__module__", None) == __name__ for start in starts)


def _with_own_loop(base: type[object]) -> Iterator[type]:
    """Yield the subclasses whose ``start`` runs the rounds itself, instead of calling Flower's."""
    for subclass in base.__subclasses__():
        start = vars(subclass).get("start")
        if start is not None and "send_and_receive" in inspect.unwrap(start).__code__.co_names:
            yield subclass
        yield from _with_own_loop(subclass)


@contextmanager
def _replacing(owner: type, name: str, callback: Callable[[Any, Config], Any]) -> Iterator[None]:
    original = getattr(owner, name)

    def replacement(instance: object, /, *arguments: object, **keywords: object) -> Any:
        signature = inspect.signature(original, annotation_format=Format.FORWARDREF)
        bound = signature.bind(instance, *arguments, **keywords)
        bound.apply_defaults()
        return callback(instance, bound.arguments)

    setattr(owner, name, replacement)
    try:
        yield
    finally:
        setattr(owner, name, original)
