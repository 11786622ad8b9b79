"""Map botocore exceptions to platform errors with user-facing messages. No I/O.

Error codes: https://docs.aws.amazon.com/lambda/latest/api/API_Invoke.html#API_Invoke_Errors and
https://docs.aws.amazon.com/lambda/latest/api/CommonErrors.html.
"""

import math
from collections.abc import Mapping

from botocore import exceptions as aws

from gradsharding._coordinator.platforms.base import (
    FunctionFailed,
    InvocationError,
    Throttled,
    TimedOut,
    Unreachable,
)
from gradsharding._shared.store.credentials.aws_chain import LOGIN_ERRORS, SSO_ERRORS
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason

EXPIRED = frozenset(
    {"ExpiredTokenException", "ExpiredToken", "RequestExpired", "TokenRefreshRequired"}
)
REFUSED = frozenset(
    {
        "IncompleteSignature",
        "InvalidClientTokenId",
        "InvalidSignatureException",
        "MissingAuthenticationToken",
        "MissingAuthenticationTokenException",
        "SignatureDoesNotMatch",
        "UnrecognizedClientException",
    }
)
DENIED = frozenset({"AccessDeniedException", "AccessDenied", "NotAuthorized", "OptInRequired"})
UNKNOWN = frozenset({"ResourceNotFoundException", "FunctionNotFound"})
TOO_LARGE = frozenset({"RequestTooLargeException", "SerializedRequestEntityTooLargeException"})
THROTTLED = frozenset(
    {
        "TooManyRequestsException",
        "ThrottlingException",
        "Throttling",
        "CodeSizeExceededException",
        "EC2ThrottledException",
        "ENILimitReachedException",
        "ServiceQuotaExceededException",
        "SubnetIPAddressLimitReachedException",
    }
)

# With the codes below, Lambda declines to start a function. None depends on a round's updates, so
# none counts as a shard's failed attempt.
# https://docs.aws.amazon.com/lambda/latest/api/API_Invoke.html#API_Invoke_Errors
_CHECK_FILE_SYSTEM = "check the function's file system, or detach it, since reducers need none"
_CHECK_KEY = "enable the KMS key of the function's environment variables, or choose another key"
_CHECK_NETWORK = "correct the subnets and security groups in the function's VPC settings"
_RECREATE = "remove the function and deploy it again"

TEMPORARY = {
    # The function is being created or updated, or reactivated after weeks without invocations:
    # https://docs.aws.amazon.com/lambda/latest/dg/functions-states.html
    "CodeArtifactUserPendingException": "",
    "ENINotReadyException": "",
    "ResourceConflictException": "",
    "ResourceNotReadyException": "",
    "SnapStartNotReadyException": "",
    # Lambda tries to repair these itself.
    "CodeArtifactUserDeletedException": _RECREATE,
    "SnapStartRegenerationFailureException": "turn off SnapStart",
    # The next execution environment may start.
    "EC2UnexpectedException": _CHECK_NETWORK,
    "EFSIOException": _CHECK_FILE_SYSTEM,
    "EFSMountConnectivityException": _CHECK_FILE_SYSTEM,
    "EFSMountTimeoutException": _CHECK_FILE_SYSTEM,
    "S3FilesMountConnectivityException": _CHECK_FILE_SYSTEM,
    "S3FilesMountTimeoutException": _CHECK_FILE_SYSTEM,
    "SnapStartException": "turn off SnapStart",
    "SnapStartTimeoutException": "turn off SnapStart",
    # A new role or permission takes a while to reach every service.
    "EC2AccessDeniedException": "attach AWSLambdaVPCAccessExecutionRole to the function's role",
    "EFSMountFailureException": _CHECK_FILE_SYSTEM,
    "S3FilesMountFailureException": _CHECK_FILE_SYSTEM,
    # Lambda's grant on the key ends with the role, even if another role takes its name.
    "KMSAccessDeniedException": (
        f"let the function's role use its KMS key, or if the role was recreated, {_RECREATE}"
    ),
}
"""The codes that may pass by themselves, with what to do if they do not."""

PERMANENT = {
    "CodeArtifactUserFailedException": f"check that its image exists, or {_RECREATE}",
    "InvalidRuntimeException": _RECREATE,
    "InvalidSecurityGroupIDException": _CHECK_NETWORK,
    "InvalidSubnetIDException": _CHECK_NETWORK,
    "InvalidZipFileException": _RECREATE,
    "KMSDisabledException": _CHECK_KEY,
    "KMSInvalidStateException": _CHECK_KEY,
    "KMSNotFoundException": _CHECK_KEY,
    "ModeNotSupportedException": "use a function that accepts synchronous invocations",
    "NoPublishedVersionException": "publish a version of the function",
    "RecursiveInvocationException": "do not start rounds from events that this function causes",
    "RuntimeAliasDeletedException": _RECREATE,
    "RuntimeVersionDeletedException": _RECREATE,
}
"""The codes that last until the user acts, with what to do."""


class CredentialsFailed(aws.BotoCoreError):
    """A source of credentials failed. Takes ``message``, and ``reason`` (None: worth a retry)."""

    fmt = "{message}"


def credentials_reason(error: Exception) -> Reason:
    """Classify a permanent error of a source of credentials."""
    if isinstance(error, aws.ClientError):
        if _code(error) in EXPIRED:
            return Reason.CREDENTIALS_EXPIRED
        return Reason.ACCESS_DENIED if _code(error) in DENIED else Reason.CREDENTIALS_REFUSED
    if isinstance(error, (SSO_ERRORS, LOGIN_ERRORS)):
        return Reason.CREDENTIALS_EXPIRED
    return Reason.CREDENTIALS_MISSING


def map_client_error(
    error: Exception, function: str, region: str | None, permission: str, policy: str
) -> RoundFailed | None:
    """Return the permanent error that ``error`` represents, or None if it is not one.

    ``permission`` is the IAM action of the request, such as ``lambda:InvokeFunction``, and
    ``policy`` the file in ``docs/lambda/policies`` that grants it.
    """
    where = f"in region {region}" if region else "in the configured region"
    match error:
        case aws.NoCredentialsError() | aws.PartialCredentialsError() | aws.ProfileNotFound():
            return RoundFailed(
                Reason.CREDENTIALS_MISSING,
                "no AWS credentials found for Lambda: set AWS_ACCESS_KEY_ID and "
                "AWS_SECRET_ACCESS_KEY, set AWS_PROFILE, or assign an IAM role to the operator's "
                "service account and then restart the operator, because only new pods get the role",
            )
        case aws.NoRegionError():
            return RoundFailed(
                Reason.REGION_MISSING,
                "no AWS region is configured: set spec.function.lambda.region, --region or AWS_REGION",
            )
        case aws.InvalidRegionError():
            return RoundFailed(
                Reason.REGION_MISSING,
                f"{error.kwargs['region_name']!r} is not an AWS region: correct "
                "spec.function.lambda.region, --region or AWS_REGION",
            )
        case CredentialsFailed() if error.kwargs["reason"]:
            return RoundFailed(error.kwargs["reason"], str(error))
        case aws.ClientError():
            pass
        case _:
            return None
    code = _code(error)
    if code in EXPIRED:
        return RoundFailed(
            Reason.CREDENTIALS_EXPIRED,
            f"the AWS credentials have expired ({code}): refresh them and retry",
        )
    if code in REFUSED:
        return RoundFailed(
            Reason.CREDENTIALS_REFUSED,
            f"AWS rejected the credentials ({code}): check the access key ID, the secret access "
            "key and the system clock",
        )
    if code in DENIED and "service control policy" in str(error):
        return RoundFailed(
            Reason.ACCESS_DENIED,
            f"a service control policy denies {permission} on {function} {where}, and no IAM "
            "policy can override it: use a region that the account allows, or ask the "
            "administrator of your AWS organization",
        )
    if remedy := _remedy_for_function(error):
        return RoundFailed(
            Reason.FUNCTION_NOT_READY,
            f"Lambda cannot start the function {function} {where} ({code}): {remedy}",
        )
    if code in DENIED:
        return RoundFailed(
            Reason.ACCESS_DENIED,
            f"the AWS credentials lack permission for {permission} on {function} {where}: add it to "
            f"their IAM policy (see docs/lambda/policies/{policy})",
        )
    if code in UNKNOWN:
        return RoundFailed(
            Reason.FUNCTION_NOT_FOUND,
            f"Lambda function {function} not found {where}: check the name and region, or create it with "
            f"gradsharding lambda deploy --function {function}{f' --region {region}' if region else ''}",
        )
    return None


def _remedy_for_function(error: aws.ClientError) -> str | None:
    """Say how to fix a function that Lambda will not start, or return None for any other error."""
    code = _code(error)
    # Only the text tells this denial from one that concerns the caller's own permissions.
    if code in DENIED and "cannot be assumed by Lambda" in str(error):
        return "check that the function's role exists and trusts lambda.amazonaws.com"
    return PERMANENT.get(code)


def unreachable_error(error: Exception) -> InvocationError | RoundFailed:
    """Classify an AWS or network error that ``map_client_error`` did not recognize."""
    match error:
        case aws.ClientError():
            return _client_error(error)
        case CredentialsFailed() | aws.InvalidConfigError():
            return Unreachable(str(error), is_refused=True)
        case aws.ReadTimeoutError():
            return TimedOut("no response within the timeout")
        case aws.ParamValidationError() | aws.UnknownServiceError():
            return FunctionFailed(
                f"internal error: boto3 rejected the request ({type(error).__name__})"
            )
        case _:  # connection errors, truncated responses, unreachable instance metadata
            detail = f"Lambda is unreachable ({type(error).__name__})"
            never_connected = aws.EndpointConnectionError | aws.ConnectTimeoutError
            return Unreachable(detail, is_refused=isinstance(error, never_connected))


def _client_error(error: aws.ClientError) -> InvocationError | RoundFailed:
    meta: Mapping[str, object] = error.response.get("ResponseMetadata") or {}
    status = int(str(meta.get("HTTPStatusCode") or 0))
    request = str(meta.get("RequestId") or "")
    code = _code(error)
    if code in TOO_LARGE or status == 413:
        return RoundFailed(
            Reason.TASK_TOO_LARGE,
            "Lambda rejected the task as too large: increase spec.function.shards",
        )
    if code in THROTTLED or status == 429:
        reason = error.response.get("Reason")
        throttled = Throttled(
            f"{code}{f' ({reason})' if reason else ''}", retry_after(meta.get("HTTPHeaders"))
        )
        throttled.request_id = request
        return throttled
    if code in TEMPORARY:
        detail = f"the function is not ready ({code})"
        if remedy := TEMPORARY[code]:
            detail += f": if that persists, {remedy}"
        return Unreachable(detail, request, prepare_anew=True, is_refused=True)
    if status >= 500 or status == 0:
        return Unreachable(f"Lambda returned {status} {code}", request)
    return FunctionFailed(f"Lambda rejected the invocation: {status} {code}", request)


def retry_after(headers: object) -> float:
    """Return Retry-After in seconds, capped at 10 minutes, or 0 if it is not a number."""
    try:
        seconds = float(headers.get("retry-after", 0))  # type: ignore[attr-defined]
    except AttributeError, TypeError, ValueError:
        return 0.0
    return min(seconds, 600.0) if math.isfinite(seconds) and seconds > 0 else 0.0


def _code(error: aws.ClientError) -> str:
    """Return the error code, or ``Unknown`` if it is missing or malformed."""
    code = str(error.response.get("Error", {}).get("Code") or "Unknown")
    return code if code.isalnum() and len(code) <= 100 else "Unknown"
