"""Run a ServerApp, and take over when its strategy starts."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import chdir, contextmanager
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, NoReturn

from gradsharding._site.flower_apps import internals
from gradsharding._site.flower_apps.project import Config, FlowerApp
from gradsharding._site.flower_apps.strategies import LegacyRun, MessageRun, Outcome, StrategyRun
from gradsharding._site.joining.errors import SetupError
from gradsharding._site.joining.loading import load_instance

_OWN_MESSAGES = (
    "the ServerApp sends its own messages, such as queries or custom message types, which needs "
    "Flower's server. Only a strategy's train and evaluate messages can become rounds: remove the "
    "others, or keep the server and use the adapter gradsharding.flower."
)
_SECOND_STRATEGY = (
    "the ServerApp starts a strategy again, but a series has only one. The first has finished, and "
    "the rest of main() has not run. Run each further stage as its own app, and give it the last "
    "stage's result as MODEL."
)


class Leave(BaseException):
    """Leaves ``main()``, past any ``except Exception`` of the app. It carries our own errors."""

    def __init__(self, error: Exception | None = None) -> None:
        self.error = error


def _reject(reason: str) -> NoReturn:
    raise Leave(SetupError(reason))


class _NodeList:
    """Stands in for the Grid, so that a strategy can draw its samples. It delivers no message."""

    def __init__(self, nodes: Sequence[int]) -> None:
        self.run = SimpleNamespace(run_id=internals.RUN_ID)
        self._nodes = nodes

    def get_node_ids(self) -> list[int]:
        return list(self._nodes)

    def send_and_receive(self, *_arguments: object, **_keywords: object) -> NoReturn:
        _reject(_OWN_MESSAGES)

    create_message = push_messages = pull_messages = send_and_receive


def run_server(
    app: FlowerApp, nodes: Sequence[int], take_over: Callable[[StrategyRun], Outcome | None]
) -> None:
    """Run the app's ``main()``, with ``take_over`` in place of the strategy's rounds.

    ``main()`` continues with the outcome, or ends at once if there is none.

    Raises:
        SetupError: The app does not fit, or has raised the exception that is the cause.
    """
    server = load_instance(app.server, app.folder, internals.ServerApp, "--flower")
    directory = Path.cwd()
    has_started = False

    def on_start(kind: Callable[[Any, Config], StrategyRun], owner: Any, arguments: Config) -> Any:
        nonlocal has_started
        if has_started:
            _reject(_SECOND_STRATEGY)
        has_started = True
        # The command's paths may be relative.
        with _bypassing_app(), chdir(directory):
            run = kind(owner, arguments)
            outcome = take_over(run)
            if outcome is None:
                raise Leave
            return run.result(outcome)

    state = internals.records.RecordDict()
    context = internals.new_context(internals.SERVER_NODE, {}, app.run_config, state)
    hooks = internals.intercepting(
        partial(on_start, MessageRun), partial(on_start, LegacyRun), _reject
    )
    with hooks, chdir(directory):
        try:
            server(_NodeList(nodes), context)
        except Leave as leave:
            if leave.error is not None:
                raise leave.error from leave.error.__cause__
        except (Exception, SystemExit) as error:
            if has_started and isinstance(error, SystemExit) and not error.code:
                return
            moment = "after the last round" if has_started else "before its strategy started"
            message = f"the ServerApp raised {type(error).__name__} {moment}: {error}"
            if isinstance(error, SystemExit) and isinstance(error.code, str):
                raise SetupError(message) from None  # Python shows no traceback for it either
            raise SetupError(message) from error
    if not has_started:
        raise SetupError(
            "the ServerApp has no rounds to run: its main() must call strategy.start()."
        )


@contextmanager
def _bypassing_app() -> Iterator[None]:
    try:
        yield
    except Exception as error:  # noqa: BLE001 - raised again once main() has ended
        raise Leave(error) from None
