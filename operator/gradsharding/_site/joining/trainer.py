"""The interface between a site and the user's code, which is a command or a function."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from typing import Any, NamedTuple, Protocol

from gradsharding._site.federation.assignment import Assignment
from gradsharding._site.joining.events import OnEvent
from gradsharding._site.joining.finished_update import FinishedUpdate
from gradsharding._site.joining.workspace import Workspace
from gradsharding.api.pointer import Pointer


@dataclass(frozen=True, slots=True)
class Task:
    """One run of a trainer or scorer.

    Attributes:
        assignment: All that the user's code may learn from the coordinator.
        pointer: The round's pointer. A secure round's masks do not cover it, so do not pass it on.
        workspace: The working directory.
        is_needed: Whether the result can still count. Raises MemberRemoved.
        poll_seconds: The pause between calls of ``is_needed``, for a run that can be stopped.
        on_event: Receives warnings.
    """

    assignment: Assignment
    pointer: Pointer
    workspace: Workspace
    is_needed: Callable[[], bool]
    poll_seconds: float
    on_event: OnEvent


class NoUpdate(Enum):
    """Why a trainer that did not fail has no update."""

    STOPPED = auto()
    NO_EXAMPLES = auto()


class Scores(NamedTuple):
    """A model's valid metrics, and the unchecked size of the test set or None."""

    metrics: dict[str, float]
    num_examples: Any
    may_be_empty: bool = False
    """Whether having no metrics is an answer, after which the series stops waiting."""


class Trainer(Protocol):
    """Turns the downloaded model into an update. ``str`` gives its name for the user."""

    def train(self, task: Task) -> FinishedUpdate | NoUpdate:
        """Write an update into the working directory. Raises TrainerFailed or SetupError."""


class Scorer(Protocol):
    """Scores the downloaded model."""

    def score(self, task: Task, timeout_seconds: float) -> Scores | None:
        """Return the scores, or None if it was stopped. Raises TrainerFailed or SetupError."""
