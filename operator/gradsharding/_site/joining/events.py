"""What a site reports to its callback while it works."""

from collections.abc import Callable
from dataclasses import dataclass
from enum import Enum, auto
from pathlib import Path

from gradsharding._site.federation.participation import RoundCounts
from gradsharding.api.pointer import Pointer


@dataclass(frozen=True, slots=True)
class Notice:
    """A message of the client library, such as why the site is waiting."""

    message: str


@dataclass(frozen=True, slots=True)
class Problem:
    """A warning. The site goes on. ``cause`` is the exception of the user's function, if any."""

    message: str
    cause: BaseException | None = None


class Step(Enum):
    """The points in a series that the pointer alone describes."""

    ROSTER_ACCEPTED = auto()
    BECAME_EVALUATOR = auto()
    WENT_BACK = auto()
    CLOSED_DURING_DOWNLOAD = auto()
    CLOSED_DURING_EVALUATION = auto()
    TRAINER_STOPPED = auto()
    MASKING = auto()
    SAT_OUT = auto()
    FINISHED = auto()
    AWAITING_ROUNDS = auto()
    FAILED = auto()
    AWAITING_RESTART = auto()


@dataclass(frozen=True, slots=True)
class Reached:
    """The site has reached a step in the pointer's round."""

    step: Step
    pointer: Pointer


@dataclass(frozen=True, slots=True)
class ModelMoved:
    """A model of another series was moved out of the way."""

    folder: Path


@dataclass(frozen=True, slots=True)
class TrainerFolderMoved:
    """The ``site.directory`` of an earlier series was moved into this folder."""

    folder: Path


@dataclass(frozen=True, slots=True)
class LocalTensorsMoved:
    """The local tensors of another series were moved out of the way."""

    folder: Path


@dataclass(frozen=True, slots=True)
class TransferStarted:
    """A download or an upload begins. No trainer runs until ``TransferEnded``."""


@dataclass(frozen=True, slots=True)
class TransferProgress:
    """The bytes that a transfer has done. Any thread may report this."""

    step: str
    done: int
    total: int


@dataclass(frozen=True, slots=True)
class TransferEnded:
    """The transfer has succeeded or failed."""


@dataclass(frozen=True, slots=True)
class ModelDownloaded:
    """The model is in the working directory."""

    bytes_received: int
    model_bytes: int


@dataclass(frozen=True, slots=True)
class ModelScored:
    """The site's scores of the model are stored."""

    metrics: dict[str, float]
    round: int | None = None
    """For an evaluator, which may lag behind: the round that made the model, or 0."""


@dataclass(frozen=True, slots=True)
class TrainingStarted:
    """The trainer is about to run."""

    round: int
    rounds: int
    trainer: str


@dataclass(frozen=True, slots=True)
class UpdateReused:
    """An update from before a restart makes training unnecessary."""

    round: int
    path: Path


@dataclass(frozen=True, slots=True)
class UpdateUploaded:
    """The update is stored, unless it is ``unconfirmed``. ``bytes_sent`` is 0 if it already was."""

    round: int
    bytes_sent: int
    unconfirmed: bool = False


@dataclass(frozen=True, slots=True)
class FinalModel:
    """Where the model of a finished series is."""

    model: Path
    model_folder: Path


@dataclass(frozen=True, slots=True)
class Totals:
    """The site's last event, however it ends."""

    bytes_received: int
    bytes_sent: int
    participation: RoundCounts
    is_evaluator: bool


Event = (
    Notice
    | Problem
    | Reached
    | ModelMoved
    | TrainerFolderMoved
    | LocalTensorsMoved
    | TransferStarted
    | TransferProgress
    | TransferEnded
    | ModelDownloaded
    | ModelScored
    | TrainingStarted
    | UpdateReused
    | UpdateUploaded
    | FinalModel
    | Totals
)
OnEvent = Callable[[Event], object]


def ignore(_event: Event) -> None:
    """Discard an event."""
