"""Check a GetFunctionConfiguration response against the needs of a round. No I/O.

https://docs.aws.amazon.com/lambda/latest/api/API_GetFunctionConfiguration.html
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

from gradsharding._coordinator.platforms.aws_lambda.commands import UpdateCommands
from gradsharding._coordinator.platforms.disk_advice import disk_need, or_more_memory
from gradsharding._shared.store.endpoint import serves_all_aws_buckets
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    from gradsharding._coordinator.platforms.base import FunctionSpec

ORIGINS_VARIABLE = "GRADSHARDING_ALLOWED_ORIGINS"
"""The reducer's allowlist variable: space-separated ``scheme://host:port`` entries."""

METHODS_VARIABLE = "GRADSHARDING_DEPLOYED_METHODS"
"""Lists the package's custom methods, because reading the package needs another permission."""

DEFAULT_STORAGE_MB = 512
MAX_STORAGE_MB = 10_240
"""The sizes of /tmp: https://docs.aws.amazon.com/lambda/latest/dg/configuration-ephemeral-storage.html"""

_PORTS = {"http": 80, "https": 443}


@dataclass(frozen=True, slots=True)
class Readiness:
    """A function's state.

    ``broken`` means that waiting does not help. ``why`` is worded to follow the function's name.
    """

    ready: bool
    broken: bool = False
    why: str = ""
    may_be_updated: bool = False
    """The last update failed, and another update can fix that."""

    @staticmethod
    def of(configuration: Mapping[str, Any]) -> Readiness:
        """Classify a configuration. Inactive counts as ready: an invocation reactivates it."""
        state = configuration.get("State", "Active")
        update = configuration.get("LastUpdateStatus", "Successful")
        if state in ("Active", "Inactive") and update == "Successful":
            return Readiness(True)
        if state in ("Active", "Inactive") and update == "Failed":
            reason = configuration.get("LastUpdateStatusReason") or "AWS reported no reason"
            why = f"failed to update ({reason}): redeploy it"
            return Readiness(False, True, why, may_be_updated=True)
        if state == "Pending" or update == "InProgress":
            return Readiness(False, False, "is still being created or updated")
        reason = configuration.get("StateReason") or "AWS reported no reason"
        return Readiness(
            False, True, f"is in state {state} ({reason}): remove it and deploy it again"
        )


def check(
    configuration: Mapping[str, Any], wanted: FunctionSpec, function: str, commands: UpdateCommands
) -> None:
    """Validate the function's memory, timeout, ephemeral storage and allowed origins.

    Raises RoundFailed: ``FunctionTooSmall``, or ``OriginNotAllowed`` for the round's store.
    """
    memory = int(configuration["MemorySize"])
    timeout = int(configuration["Timeout"])
    if memory < wanted.memory_mib:
        raise RoundFailed(
            Reason.FUNCTION_TOO_SMALL,
            f"the Lambda function {function} has {memory} MB of memory, but "
            f"spec.function.memoryMiB is {wanted.memory_mib}: lower that value, or run: "
            f"{commands.configure(f'--memory-size {wanted.memory_mib}')}",
        )
    if timeout < wanted.timeout_seconds:
        raise RoundFailed(
            Reason.FUNCTION_TOO_SMALL,
            f"the Lambda function {function} has a timeout of {timeout} s, but "
            f"spec.function.timeoutSeconds is {wanted.timeout_seconds}: lower that value, or run: "
            f"{commands.configure(f'--timeout {wanted.timeout_seconds}')}",
        )
    storage = storage_mb(configuration)
    if storage < wanted.disk_mib:
        raise RoundFailed(
            Reason.FUNCTION_TOO_SMALL,
            f"{disk_need(wanted)}, but the Lambda function {function} has {storage} MB of "
            f"ephemeral storage: {storage_advice(wanted.disk_mib, wanted, commands)}",
        )
    environment = configuration.get("Environment", {})
    if "Error" in environment:
        # We cannot decrypt the variables. The function can, and returns Denied if necessary.
        return
    allowed = origins(environment.get("Variables", {}).get(ORIGINS_VARIABLE, "").split())
    missing = sorted(set(origins(wanted.origins)) - set(allowed))
    if missing:
        raise RoundFailed(
            Reason.ORIGIN_NOT_ALLOWED,
            f"the Lambda function {function} is not allowed to access {', '.join(missing)}: "
            f"{_origin_advice(allowed, missing, commands)}",
        )


def storage_mb(configuration: Mapping[str, Any]) -> int:
    """Return the size of a function's /tmp."""
    return int(configuration.get("EphemeralStorage", {}).get("Size", DEFAULT_STORAGE_MB))


def storage_advice(needed_mb: int, wanted: FunctionSpec, commands: UpdateCommands) -> str:
    """Say how to give the function this much ephemeral storage, or to do without it."""
    if needed_mb > MAX_STORAGE_MB:
        remedy = f"Lambda allows at most {MAX_STORAGE_MB} MB, so use another platform"
        return or_more_memory(remedy, wanted)
    remedy = or_more_memory(f"raise the ephemeral storage to {needed_mb} MB", wanted)
    command = commands.configure(f"--ephemeral-storage Size={needed_mb}")
    return f"{remedy}. To raise the storage, run: {command}"


def _origin_advice(allowed: list[str], missing: list[str], commands: UpdateCommands) -> str:
    if any(map(serves_all_aws_buckets, missing)):
        return (
            "remove spec.store.addressingStyle, so that the function needs only the "
            "bucket's own host. The region's host serves the buckets of every AWS account, so pass "
            "it to --allow-origin only for a bucket with dots in its name, which has no host of its own"
        )
    return commands.run(" ".join(f"--allow-origin {origin}" for origin in [*allowed, *missing]))


def recorded_methods(configuration: Mapping[str, Any]) -> tuple[str, ...]:
    """Return the files of custom methods that ``lambda deploy`` has recorded for a function."""
    variables = configuration.get("Environment", {}).get("Variables", {})
    return tuple(variables.get(METHODS_VARIABLE, "").split())


def origins(urls: Iterable[str]) -> list[str]:
    """Normalize URLs to ``scheme://host:port`` in order, skipping any that is not valid http(s)."""
    found = []
    for url in urls:
        try:
            parts = urlsplit(url)
            port = parts.port
        except ValueError:
            continue
        if parts.scheme in _PORTS and parts.hostname:
            host = f"[{parts.hostname}]" if ":" in parts.hostname else parts.hostname
            found.append(f"{parts.scheme}://{host}:{port or _PORTS[parts.scheme]}")
    return found
