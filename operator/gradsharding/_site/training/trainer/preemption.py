"""Follow the Trainer's ``enable_jit_checkpoint``, which saves and stops on SIGTERM.

The Trainer's signal handler only sets a flag, which it reads between steps. A site that waits for
other sites takes no steps, so it has to read the flag itself.
"""

from __future__ import annotations

from contextlib import contextmanager
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from collections.abc import Iterator

    from transformers import Trainer


class Preemption:
    """The request to save and stop, during one call of ``Trainer.train``."""

    def __init__(self, trainer: Trainer) -> None:
        self._trainer = trainer
        self.has_saved = False
        self._manager: Any = None
        for callback in trainer.callback_handler.callbacks:
            self._manager = getattr(callback, "jit_manager", self._manager)

    @contextmanager
    def watching(self) -> Iterator[None]:
        """Notice the Trainer's own checkpoint, which clears the flag before any other callback runs."""
        if self._manager is None:
            yield
            return
        save = self._manager.execute_jit_checkpoint

        def recorded_save() -> None:
            # Each rank has its own timer, which may fire after all have saved at rank 0's request.
            # Saving again would leave that rank alone in a collective.
            self._manager.is_checkpoint_requested = False
            if not self.has_saved:
                save()
            self.has_saved = True

        self._manager.execute_jit_checkpoint = recorded_save
        try:
            yield
        finally:
            self._manager.execute_jit_checkpoint = save

    def is_requested(self) -> bool:
        """Check whether this process was told to stop."""
        if self._manager is None:
            return False
        return self.has_saved or bool(self._manager.is_checkpoint_requested)

    def save_and_stop(self) -> None:
        """Do what the Trainer does if the request arrives during a step."""
        control = self._trainer.control
        if not self.has_saved:
            control.should_save = False
            self._manager.execute_jit_checkpoint()
        control.should_training_stop = True
