"""Documentation rows for reason codes, and a constructor for each group."""

from dataclasses import dataclass
from enum import Enum, auto
from functools import partial


class Group(Enum):
    """The context in which a reason appears. Each group is one table in the reference."""

    CONDITION = auto()
    """A condition other than ``Succeeded``. ``where`` is the condition and its status."""
    PHASE = auto()
    """``Succeeded=Unknown`` during normal progress."""
    TROUBLE = auto()
    """``Succeeded=Unknown`` while blocked. The round retries and resumes once it is fixed."""
    EVENT = auto()
    """An Event with no corresponding condition."""
    SUCCESS = auto()
    """``Succeeded=True``."""
    FAILURE = auto()
    """``Succeeded=False``, on any platform."""
    KNATIVE = auto()
    """``Succeeded=False``, on Knative."""
    LAMBDA = auto()
    """``Succeeded=False``, on AWS Lambda."""
    LOCAL = auto()
    """``Succeeded=False``, with local reducer processes."""
    SERIES = auto()
    """The ``Succeeded`` condition of a series. ``where`` is its status."""
    COMMAND = auto()
    """The ``--json`` result of a command that runs no round. ``where`` is the command."""
    ERROR = auto()
    """A command error that is not a round failure. ``where`` is the exit status."""
    DEPLOYMENT = auto()
    """A failure of ``gradsharding lambda package`` or ``deploy``."""
    VERIFICATION = auto()
    """A result of ``gradsharding verify``."""


@dataclass(frozen=True, slots=True)
class Row:
    """The documentation of a reason in one group. Each text is one Markdown table cell.

    Attributes:
        group: The context in which the reason appears.
        meaning: What the reason indicates.
        remedy: How to fix the problem. Empty if no action is needed.
        where: The condition, status, command or exit status, depending on the group.
    """

    group: Group
    meaning: str
    remedy: str = ""
    where: str = ""


phase = partial(Row, Group.PHASE)
blocked = partial(Row, Group.TROUBLE)
event = partial(Row, Group.EVENT)
success = partial(Row, Group.SUCCESS)
failure = partial(Row, Group.FAILURE)
knative = partial(Row, Group.KNATIVE)
aws_lambda = partial(Row, Group.LAMBDA)
local = partial(Row, Group.LOCAL)
deployment = partial(Row, Group.DEPLOYMENT)
verification = partial(Row, Group.VERIFICATION)


def condition(where: str, meaning: str) -> Row:
    """Document a reason of a condition such as ``Planned=True``."""
    return Row(Group.CONDITION, meaning, where=where)


def series(where: str, meaning: str, remedy: str = "") -> Row:
    """Document a reason of a series whose ``Succeeded`` condition has the status ``where``."""
    return Row(Group.SERIES, meaning, remedy, where)


def command(where: str, meaning: str) -> Row:
    """Document a successful result of the command ``where``."""
    return Row(Group.COMMAND, meaning, where=where)


def error(status: int, meaning: str, remedy: str = "") -> Row:
    """Document an error that ends a command with this exit status."""
    return Row(Group.ERROR, meaning, remedy, str(status))
