"""Build the Knative platform, which requires an operator's shared Kubernetes client."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason

if TYPE_CHECKING:
    from gradsharding._coordinator.platforms.base import Platform, PlatformHost
    from gradsharding._coordinator.platforms.knative.functions import KnativeFunctions
    from gradsharding.api.spec import RoundSpec


@dataclass(frozen=True, slots=True)
class ClusterAccess:
    """The operator's shared ``functions``, with one round's namespace and owner reference."""

    functions: KnativeFunctions
    namespace: str
    owner: Mapping[str, Any]


def build_knative(_spec: RoundSpec, host: PlatformHost) -> Platform:
    """Build the platform. Raises RoundFailed (PlatformUnavailable) outside an operator."""
    access = host.offer(ClusterAccess)
    if access is None:
        raise RoundFailed(
            Reason.PLATFORM_UNAVAILABLE,
            "Knative functions require the operator: "
            "apply the round with kubectl instead of running it here",
        )
    from gradsharding._coordinator.platforms.knative.platform import KnativePlatform

    return KnativePlatform(access.functions, access.namespace, access.owner)
