"""Recognize a function whose reducer is too old for a round. No I/O.

Tasks omit the fields that a round does not need, so an older reducer runs every round that it
understands. It is therefore judged by its responses, not by comparing versions.
"""

from dataclasses import dataclass

from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.task import ContractError, ReduceTask


@dataclass(frozen=True, slots=True)
class ReleaseCheck:
    """Fails a round without retries if a function's response shows that it is outdated.

    Attributes:
        function: The function's description, such as ``the Lambda function NAME``.
        fix: The instruction for updating it.
    """

    function: str
    fix: str

    def rejected(self, task: bytes, detail: str) -> None:
        """Check a task that the reducer rejected as invalid.

        If this release accepts the task, it has a field, method or value that the reducer lacks.

        Args:
            task: The rejected task's JSON.
            detail: The reducer's error message, without URLs.

        Raises:
            RoundFailed: ``FunctionOutdated``.
        """
        try:
            ReduceTask.from_json(task)
        except ContractError:
            return
        raise self._failure(f"it does not support this round ({detail:.160})")

    def rejected_check(self) -> RoundFailed:
        """Return the error for a reducer that took the check of a method for an invalid task."""
        return self._failure("it does not support this custom method")

    def _failure(self, cause: str) -> RoundFailed:
        return RoundFailed(
            Reason.FUNCTION_OUTDATED, f"{self.function} is outdated: {cause}. {self.fix}"
        )
