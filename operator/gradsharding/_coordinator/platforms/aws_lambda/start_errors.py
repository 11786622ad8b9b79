"""The errors with which Lambda declines to start a function, and their remedies.

None depends on a round's updates, so none counts as a shard's failed attempt.
https://docs.aws.amazon.com/lambda/latest/api/API_Invoke.html#API_Invoke_Errors
"""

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
