"""The error that ends a trial."""

from gradsharding.errors import GradsShardingError


class TrialFailed(GradsShardingError):
    """A site or the series has failed. The message has a traceback or the end of a log."""
