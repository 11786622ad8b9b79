"""Exceptions raised by GradsSharding.

Each message states what went wrong, where, and how to fix it.
"""

from collections.abc import Iterable, Mapping

from gradsharding.errors.reason import AnyReason, Reason

UNCAPPED_WARNING = "reducers run without a memory cap on macOS; only Linux enforces it"


class GradsShardingError(Exception):
    """Base class for errors that the CLI reports as a message, without a traceback."""


class ResourceError(GradsShardingError):
    """A round, series or pointer is invalid. The message names the field by its full path."""


class SettingsError(GradsShardingError):
    """A setting, such as an environment variable of the operator, is missing or malformed."""


class UpdateError(GradsShardingError):
    """An update is invalid. A round reports the message as the update's rejection reason."""


class StoreError(GradsShardingError):
    """Base class for failed object store operations."""


class StoreUnreachable(StoreError):
    """The store could not be reached after retries.

    The connection was refused or reset, the request timed out, or the response was a 5xx error.
    Retrying later may succeed.

    Attributes:
        code: The store's error code, such as ``InternalError``, or else what the last attempt met.
        bucket: The bucket of the request. Empty if unknown.
        key: The object that a coordinator failed to read. Empty for any other request.
    """

    code: str = ""
    bucket: str = ""
    key: str = ""


class StoreRefused(StoreError):
    """The store rejected a request: invalid credentials, a missing bucket or no permission.

    Args:
        message: Description of the error.
        code: The store's error code, such as ``AccessDenied``. Empty if unknown.
    """

    def __init__(self, message: str, code: str = "") -> None:
        super().__init__(message)
        self.code = code


class StoreNotWritable(StoreRefused):
    """The store rejected a write because it is full or read-only.

    The same call can succeed once the store has been repaired.
    """


class StoreUnsupported(StoreError):
    """The store lacks a required feature, such as conditional PUT requests."""


class TooManyObjects(StoreError):
    """A prefix contains too many objects for a round to list within its memory limit."""


class ObjectGone(StoreError):
    """An object pinned by its ETag or version was deleted or replaced.

    Args:
        message: Description of the error.
        status: The HTTP status: 404 if the object was deleted, 412 if it was replaced.
    """

    def __init__(self, message: str, status: int) -> None:
        super().__init__(message)
        self.status = status


class MemberRemoved(GradsShardingError):
    """A member's invitation was revoked. Retrying cannot succeed, so this is not a StoreError.

    Args:
        message: Description of the error.
        cause: ``removed`` if the member left the series, ``replaced`` if it has a new invitation.
    """

    def __init__(self, message: str, cause: str = "removed") -> None:
        super().__init__(message)
        self.cause = cause


class RoundFailed(GradsShardingError):
    """The round cannot succeed.

    Args:
        reason: Machine-readable reason code, such as ``QuorumNotMet``.
        message: Description of the failure.
    """

    def __init__(self, reason: AnyReason, message: str) -> None:
        super().__init__(message)
        self.reason = reason
        self.message = message


class DeployFailed(GradsShardingError):
    """A function could not be packaged or deployed.

    Args:
        reason: Machine-readable reason code, such as ``RoleMissing``.
        message: Description of the failure.
    """

    def __init__(self, reason: Reason, message: str) -> None:
        super().__init__(message)
        self.reason = reason


class ModelWarning(UserWarning):
    """An operation succeeded, but the resulting model may not be what the user expects.

    Python functions issue it with ``warnings.warn``. Commands, manifests and the status of a
    resource report its code and message.

    Args:
        code: Machine-readable code, such as ``PartialLoad``.
        message: The cause and the fix.
        members: The members that a round's warning concerns, which its manifest lists in
            ``warned``.
        own_message: What those members read instead. It describes no other site's update.
    """

    def __init__(
        self, code: str, message: str, *, members: Iterable[str] = (), own_message: str = ""
    ) -> None:
        super().__init__(code, message)
        self.members = tuple(members)
        self.own_message = own_message
        self.code = str(code)
        self.message = message

    def __str__(self) -> str:
        return self.message

    def __eq__(self, other: object) -> bool:
        return isinstance(other, ModelWarning) and self.to_json() == other.to_json()

    def __hash__(self) -> int:
        return hash((self.code, self.message))

    def to_json(self) -> dict[str, str]:
        """Serialize the warning.

        Returns:
            Its ``code`` and ``message``.
        """
        return {"code": self.code, "message": self.message}

    @staticmethod
    def from_json(row: Mapping[str, str]) -> ModelWarning:
        """Parse the result of ``to_json``.

        Args:
            row: The ``code`` and ``message``. The code may come from a later release.

        Returns:
            The warning.
        """
        return ModelWarning(row["code"], row["message"])
