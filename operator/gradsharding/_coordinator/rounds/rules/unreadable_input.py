"""Name the object that a round cannot read, and say what would free its round. No I/O."""

import re

from gradsharding._coordinator.planning.inputs.participant import Participant
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.rounds.rules.context import Context
from gradsharding._shared.secure.phases import FOLDER
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import StoreError, StoreUnreachable
from gradsharding_reducer.invocation.failures import FailedInput

_SOURCE = re.compile(r"reading source (\d{1,9})\b")

_SIGN_OF_DAMAGE = re.compile(r"last error: (5\d\d|the body ended|TimeoutError)")

_UNSERVED_CODES = re.compile(r"InternalError|SlowDown\w*|HTTP 5\d\d")
"""The store has responded to the coordinator, but not served the object."""

_REPAIR = "repair it in the store. Do not delete it, because the round cannot do without it"

_IF_DAMAGED = "If you cannot download it either, although other downloads work, it is damaged"


def describe_input(plan: Plan, index: int) -> str:
    """Name an input by its role and key, given its index in ``ReduceTask.read``."""
    if index < len(plan.sources):
        return f"the update {plan.sources[index].key!r}"
    others = plan.base_model.read if plan.base_model else ()
    position = index - len(plan.sources)
    if position >= len(others):
        return "an unknown input"
    role = "the optimizer state" if position else "the base model"
    return f"{role} {others[position].object.key!r}"


def failed_input_in(message: str) -> FailedInput | None:
    """Find the input in the message of a reducer that has sent no ``FailedInput``.

    Lambda passes on only an error's class and message.
    A failure that is not the store's has none either, but its input is only named.
    """
    found = _SOURCE.search(message)
    if found is None:
        return None
    return FailedInput(int(found[1]), may_be_damaged=bool(_SIGN_OF_DAMAGE.search(message)))


def with_input_named(message: str, failed: FailedInput | None, plan: Plan) -> str:
    """Add the key of the input that a reducer's message is about, if it is about one."""
    if failed is None:
        return message
    name = describe_input(plan, failed.source)
    before, index, after = message.partition(f"source {failed.source}")
    return f"{before}{index}, {name}{after}" if index else f"{message} ({name})"


def with_advice(message: str, failed: FailedInput | None, context: Context, plan: Plan) -> str:
    """Add how to end the wait, if a single damaged input could explain a reducer's message.

    An outage of the whole store looks the same, so the user must check before deleting anything.
    """
    if failed is None or not failed.may_be_damaged:
        return message
    index = failed.source
    if index >= len(plan.sources):
        return f"{message}. {_IF_DAMAGED}: {_REPAIR}"
    deletion = _deletion(plan.sources[index])
    return f"{message}. {_IF_DAMAGED}: {deletion}, {_consequence(context, plan)}"


def explain_failed_collection(error: StoreError, spec: RoundSpec) -> str | None:
    """Describe an update or base model whose header the store does not serve, or return None."""
    if not isinstance(error, StoreUnreachable) or not _UNSERVED_CODES.fullmatch(error.code):
        return None
    key = error.key
    if not key:
        return None
    base = spec.aggregation.base
    if base is not None and key == base.key:
        advice = _REPAIR
    elif key.startswith(spec.prefixes) and not key.startswith(spec.updates.prefix + FOLDER):
        # An invited site may not read its own update, so it cannot see that it is gone.
        advice = (
            "delete it, and the round goes on as if its site had not sent it. If the round needs "
            "that site, restart the site so that it sends another"
        )
    else:
        return None
    failure = f"failed to read {key!r} in bucket {error.bucket!r} ({error.code})"
    return f"the store {failure}. {_IF_DAMAGED}: {advice}"


def _deletion(update: Participant) -> str:
    # The functions go on reading the other files, and a version that a delete marker hides.
    if update.files:
        has_versions = any(file.version_id for file in update.files)
        return "delete all of its files" + (" and their versions" if has_versions else "")
    if update.version_id:
        return f"delete its version {update.version_id!r}"
    return "delete it"


def _consequence(context: Context, plan: Plan) -> str:
    has_spare_update = len(plan.participants) > context.spec.updates.min_count
    if context.exclude and has_spare_update:
        return "and the round goes on without it"
    return "which ends the wait but fails the round, so that spec.onRoundFailure applies"
