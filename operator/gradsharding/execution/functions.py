"""Derive what a round needs from its functions, and check a platform against it in advance."""

import asyncio
from contextlib import suppress

from gradsharding.api.spec import RoundSpec
from gradsharding.platforms.base import ChecksEarly, FunctionSpec, InvocationError, Platform
from gradsharding.store import Bucket

CHECK_SECONDS = 15.0


def seen_by_functions(bucket: Bucket, spec: RoundSpec, platform: Platform) -> Bucket:
    """Return the bucket at the functions' endpoint. Raises StoreRefused if that is invalid."""
    public = spec.store.public_endpoint
    if platform.capabilities.outside and public is not None:
        return bucket.reached_at(public)
    return bucket


def function_spec(
    spec: RoundSpec, updates: Bucket, output: Bucket, ca_pem: str | None, shards: int
) -> FunctionSpec:
    """Return the settings of a round's functions."""
    function = spec.function
    return FunctionSpec(
        memory_mib=function.memory_mib,
        timeout_seconds=function.timeout_seconds,
        max_concurrency=function.max_concurrency,
        at_once=min(shards, function.max_concurrency),
        origins=tuple(sorted({updates.origin, output.origin})),
        ca_pem=ca_pem,
        custom=spec.aggregation.custom,
    )


async def check_usable(
    platform: Platform, spec: RoundSpec, updates: Bucket, output: Bucket
) -> None:
    """Raise RoundFailed if the platform certainly cannot run the round. Do not reuse ``platform``.

    Raises StoreRefused for an invalid public endpoint.
    """
    if not isinstance(platform, ChecksEarly):
        return
    updates = seen_by_functions(updates, spec, platform)
    output = seen_by_functions(output, spec, platform)
    try:
        # A temporary failure may be over by the time that the sites have trained.
        with suppress(InvocationError, TimeoutError):
            async with asyncio.timeout(CHECK_SECONDS):
                await platform.check_usable(function_spec(spec, updates, output, None, shards=1))
    finally:
        await platform.release()
