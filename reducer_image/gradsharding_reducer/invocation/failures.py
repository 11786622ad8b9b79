"""Exceptions that end an invocation before its work is done."""

from typing import NamedTuple

from gradsharding_reducer.task import Outcome, Refusal


class FailedInput(NamedTuple):
    """The input whose request ended an invocation.

    Attributes:
        source: Its index in ``ReduceTask.read``. A reducer has only signed URLs, and no keys.
        may_be_damaged: Whether the store was reached, but did not serve it. Other failures, such as
            a refused connection or a certificate, cannot depend on the object.
    """

    source: int
    may_be_damaged: bool = False


class ReducerFailure(Exception):
    """The invocation failed without a result. The message gives cause and fix, without URLs."""


class StoreFailure(ReducerFailure):
    """The store, or the network on the way to it, kept the invocation from doing its work.

    It is an error and not an ``Outcome``, because earlier coordinators reject unknown outcomes.
    Lambda reports this class's name, so it must not change.
    """

    failed_input: FailedInput | None = None


STORE_CAUSE = "store"
"""The ``cause`` by which an error document of the other entry points marks a StoreFailure."""


class DiskFailure(ReducerFailure):
    """The folder for temporary files is missing, read-only or full. The platform knows the remedy.

    Lambda reports this class's name, so it must not change.
    """


DISK_CAUSE = "disk"
"""The ``cause`` that marks a DiskFailure."""


class Refused(Exception):
    """The invocation ends with the outcome SourceGone, Denied or Cancelled."""

    def __init__(self, outcome: Outcome, refusal: Refusal) -> None:
        super().__init__(outcome, refusal)
        self.outcome = outcome
        self.refusal = refusal


def cancelled() -> Refused:
    """Return the exception for a caller that disconnected or a process that must stop."""
    return Refused(Outcome.CANCELLED, Refusal(None, None, None, "Stopped"))
