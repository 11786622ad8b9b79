"""What a site runs, and how."""

from dataclasses import dataclass
from pathlib import Path

from gradsharding._site.joining.trainer import Scorer, Trainer
from gradsharding._site.transport.connection.waiting import JOIN_POLL_SECONDS


@dataclass(frozen=True, slots=True)
class JoinOptions:
    """The options of ``gradsharding join``. Only an evaluator needs no ``trainer``."""

    trainer: Trainer | None
    scorer: Scorer | None = None
    num_examples: int | None = None
    weighted: bool = True
    state_dict: str | None = None
    keeps_local: bool = False
    initial_values: Path | None = None
    """In a trial, the file with the first values of the local tensors, which later models lack."""
    is_secure: bool = False
    """Whether the site has pinned a roster."""
    parallel: int = 4
    retries: int = 0
    poll_seconds: float = JOIN_POLL_SECONDS
    wait_for_restart: bool = False
    wait_for_rounds: bool = False
    awaits_file: bool = False
    """Whether to wait for a new invitation file if the URLs have expired."""
    awaits_store: bool = True
    """Whether to wait for the end of an outage."""
    is_scorer_implied: bool = False
    """Whether the scorer came with the trainer, so that a series without evaluation is no mistake."""

    @property
    def for_upload(self) -> list[object]:
        """The options that decide, together with the trainer's file, whether an update is valid."""
        return [self.num_examples, self.weighted, self.state_dict]
