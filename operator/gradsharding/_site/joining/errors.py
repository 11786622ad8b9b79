"""The errors of a site's set-up and of its trainer."""

from gradsharding._shared.documents.status_notice import ClassifiedError, SiteState
from gradsharding.errors import GradsShardingError


class SetupError(GradsShardingError):
    """The trainer cannot be started, or the working directory cannot be used."""


class TrainerFailed(ClassifiedError):
    """A trainer or scorer produced no result. The cause is a function's exception, if any."""

    state = SiteState.INVALID_UPDATE


class TrainerCrashed(TrainerFailed):
    """It raised an exception or exited with an error, so another attempt may succeed."""

    state = SiteState.FAILED
