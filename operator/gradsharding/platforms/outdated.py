"""Recognize a function whose reducer is too old for a round. No I/O.

Tasks omit the fields that a round does not need, so an older reducer runs every round that it
understands. It is therefore judged by its responses, not by comparing versions.
"""

from dataclasses import dataclass

from gradsharding.errors import RoundFailed
from gradsharding.planning.sizing.memory import MAX_MEMORY_MIB
from gradsharding.reason import Reason
from gradsharding_reducer.task import ContractError, Outcome, ReduceResult, ReduceTask, UrlKind

SENDS_UNSIGNED_MD5 = "0.1.0"
"""The reducer version that adds an unsigned Content-MD5 to its writes, which AWS S3 denies."""


@dataclass(frozen=True, slots=True)
class ReleaseCheck:
    """Fails a round without retries if a function's response shows that it is outdated.

    Attributes:
        function: The function's description, such as ``the Lambda function NAME``.
        fix: The instruction for updating it.
        memory_mib_without_files: If the round keeps its parts in files, the memory that avoids it.
    """

    function: str
    fix: str
    memory_mib_without_files: int = 0

    def rejected(self, task: ReduceTask, detail: str) -> None:
        """Check a task that the reducer rejected as invalid.

        If this release accepts the task, it has a field, method or value that the reducer lacks.

        Args:
            task: The rejected task.
            detail: The reducer's error message, without URLs.

        Raises:
            RoundFailed: ``FunctionOutdated``.
        """
        try:
            ReduceTask.from_json(task.to_json())
        except ContractError:
            return
        if "has_parts_in_files" in detail:
            raise self._failure(self._lacks_files())
        raise self._failure(f"it does not support this round ({detail:.160})")

    def rejected_check(self) -> RoundFailed:
        """Return the error for a reducer that took the check of a method for an invalid task."""
        return self._failure("it does not support this custom method")

    def returned(self, result: ReduceResult) -> None:
        """Check a result for a defect of an earlier reducer.

        Args:
            result: The function's result.

        Raises:
            RoundFailed: ``FunctionOutdated``.
        """
        refusal = result.refusal
        if (
            result.reducer == SENDS_UNSIGNED_MD5
            and result.outcome is Outcome.DENIED
            and refusal is not None
            and refusal.url in (UrlKind.PART, UrlKind.RECORD)
            and refusal.code == "AccessDenied"
        ):
            raise self._failure(
                f"the store denied a write by reducer {SENDS_UNSIGNED_MD5}, which sends an unsigned "
                "Content-MD5 header that AWS S3 rejects"
            )

    def _lacks_files(self) -> str:
        cause = "it cannot keep parts in temporary files, which this round needs"
        if not 0 < self.memory_mib_without_files <= MAX_MEMORY_MIB:
            return cause
        return (
            f"{cause} unless you raise spec.function.memoryMiB to {self.memory_mib_without_files}"
        )

    def _failure(self, cause: str) -> RoundFailed:
        return RoundFailed(
            Reason.FUNCTION_OUTDATED, f"{self.function} is outdated: {cause}. {self.fix}"
        )
