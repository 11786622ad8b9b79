"""The error that ends a trial."""

from gradsharding.errors import GradsShardingError


class TrialFailed(GradsShardingError):
    """A trainer, an evaluator or the series has failed. The trial can be resumed.

    Args:
        message: The cause, with a traceback or the last lines of a log.
        runner_status: The exit status of the series' runner, if that is what failed.
    """

    def __init__(self, message: str, runner_status: int | None = None) -> None:
        super().__init__(message)
        self.runner_status = runner_status
