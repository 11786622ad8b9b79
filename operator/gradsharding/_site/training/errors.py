"""The exceptions that end a ``Site``, besides those of ``Federation``."""

from gradsharding._site.in_process.participant import SeriesFailed
from gradsharding.errors import GradsShardingError

__all__ = ["RankFailed", "SeriesFailed"]


class RankFailed(GradsShardingError):
    """Another rank of this site has failed or ended. The message has the cause, if it is known."""
