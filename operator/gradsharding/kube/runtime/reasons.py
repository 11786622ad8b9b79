"""Map the errors that block a round or a series to condition reasons."""

from gradsharding.errors import (
    StoreError,
    StoreRefused,
    StoreUnreachable,
    StoreUnsupported,
    TooManyObjects,
)
from gradsharding.errors.reason import Reason
from gradsharding.kube.runtime.endpoints import EndpointRefused
from gradsharding.kube.runtime.secrets import SecretUnusable

# Subclasses come before StoreError.
_REASONS = {
    SecretUnusable: Reason.SECRET_UNUSABLE,
    EndpointRefused: Reason.ENDPOINT_REFUSED,
    TooManyObjects: Reason.TOO_MANY_OBJECTS,
    StoreUnsupported: Reason.STORE_UNSUPPORTED,
    StoreUnreachable: Reason.STORE_UNREACHABLE,  # an expired certificate is also a StoreRefused
    StoreRefused: Reason.STORE_DENIED,
    StoreError: Reason.STORE_UNREACHABLE,
}


def blocking_reason(error: SecretUnusable | StoreError) -> Reason:
    """Return the reason of the Succeeded condition while this error lasts."""
    return next(reason for kind, reason in _REASONS.items() if isinstance(error, kind))
