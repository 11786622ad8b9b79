"""Build the AWS Lambda platform for a round, if its function is in the allowlist."""

from __future__ import annotations

from dataclasses import dataclass, field
from fnmatch import fnmatchcase
from typing import TYPE_CHECKING

from gradsharding._coordinator.platforms.aws_lambda.clients import SharedClients
from gradsharding._coordinator.platforms.aws_lambda.waking import WakeGate
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason

if TYPE_CHECKING:
    from gradsharding._coordinator.platforms.base import Platform, PlatformHost
    from gradsharding.api.spec import RoundSpec

ALLOWED = ("gradsharding-*",)
"""The default allowlist of function names, which the operator's configuration can override."""


@dataclass(frozen=True, slots=True)
class CallableFunctions:
    """Host settings: glob patterns of the functions that rounds may invoke, and the AWS profile."""

    allowed: tuple[str, ...]
    profile: str | None = None
    clients: SharedClients = field(default_factory=SharedClients, compare=False, repr=False)
    wakes: WakeGate = field(default_factory=WakeGate, compare=False, repr=False)


def build_lambda(spec: RoundSpec, host: PlatformHost) -> Platform:
    """Build the platform for the round's function. Raises RoundFailed (FunctionNotAllowed)."""
    from gradsharding._coordinator.platforms.aws_lambda.platform import (
        LambdaPlatform,
        region_of,
        unqualified,
    )

    function = spec.function.aws_lambda
    assert function is not None, "guaranteed by spec validation"
    offered = host.offer(CallableFunctions) or CallableFunctions(ALLOWED)
    name = unqualified(function.function_name)
    if not any(fnmatchcase(name, glob) for glob in offered.allowed):
        raise RoundFailed(
            Reason.FUNCTION_NOT_ALLOWED,
            f"spec.function.lambda.functionName {function.function_name} is not in the operator's "
            f"allowlist ({', '.join(offered.allowed)}): ask an administrator to add it to "
            "GRADSHARDING_LAMBDA_FUNCTIONS",
        )
    region = function.region or region_of(name) or spec.store.region
    return LambdaPlatform(
        function.function_name,
        region,
        profile=offered.profile,
        clients=offered.clients,
        wakes=offered.wakes,
    )
