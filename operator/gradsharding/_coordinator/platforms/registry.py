"""The registry of platforms, and the only module that maps names to implementations.

Importing it loads no cloud SDK; each builder imports what it needs on first use. The spec fields
and limits of a platform are declared under the same name in ``api/platforms.py``.
"""

from collections.abc import Callable, Mapping
from typing import Any

from gradsharding._coordinator.platforms.aws_lambda import prices as lambda_prices
from gradsharding._coordinator.platforms.aws_lambda.build import build_lambda
from gradsharding._coordinator.platforms.base import Platform, PlatformHost, Pricing
from gradsharding._coordinator.platforms.knative.build import build_knative
from gradsharding._coordinator.platforms.local.build import build_local
from gradsharding.api.platforms import KNATIVE, LAMBDA, LOCAL, declared
from gradsharding.api.spec import RoundSpec

Build = Callable[["RoundSpec", "PlatformHost"], "Platform"]
"""Builds a round's platform without any request. Raises RoundFailed if the host disallows it."""

BUILDERS: dict[str, Build] = {
    KNATIVE.name: build_knative,
    LAMBDA.name: build_lambda,
    LOCAL.name: build_local,
}
"""The builder of each platform, by its name in ``spec.function.platform``."""


def build_platform(spec: RoundSpec, site: PlatformHost, name: str | None = None) -> Platform:
    """Build the platform for a round. Makes no network requests.

    Args:
        spec: The round's spec.
        site: The resources and settings of the calling process.
        name: A platform to use instead of ``spec.function.platform``.

    Returns:
        The platform, not yet prepared.

    Raises:
        RoundFailed: The name is unknown (``InvalidSpec``), or this process cannot use the platform.
    """
    return BUILDERS[declared(name or spec.function.platform).name](spec, site)


PRICED: dict[str, Pricing] = {LAMBDA.name: lambda_prices}
"""The cost model of each platform that bills for invocations."""


def pricing_of(name: str) -> Pricing | None:
    """Return a platform's cost model, if any. Raises RoundFailed for an unknown name."""
    return PRICED.get(declared(name).name)


def measured_cost(document: Mapping[str, Any]) -> dict[str, Any] | None:
    """Return the cost of a manifest's round, or None if its platform does not bill."""
    bills = (prices.measured_cost(document) for prices in PRICED.values())
    return next((bill for bill in bills if bill is not None), None)
