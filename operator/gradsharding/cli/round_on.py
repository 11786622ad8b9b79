"""The released form of ``sdk.rounds.run_on_platform``. New code should use ``sdk.run_round``."""

from collections.abc import Callable, Collection
from dataclasses import replace

from gradsharding.api.spec import RoundSpec
from gradsharding.planning.sizing.tuning import DEFAULT, Tuning
from gradsharding.platforms.base import Platform
from gradsharding.rounds.options import CurrentMembers
from gradsharding.rounds.state.step import Calls, Finished, Step
from gradsharding.rounds.state.timing import DEFAULT_TIMING, Timing
from gradsharding.rounds.wait_policy import SERIES, SINGLE_ROUND
from gradsharding.sdk.rounds import run_on_platform
from gradsharding.store import Bucket

__all__ = ["run_round"]


async def run_round(
    spec: RoundSpec,
    updates: Bucket,
    output: Bucket,
    platform: Platform,
    wait: bool,
    watch: Callable[[Step, Calls], None],
    ca_pem: str | None = None,
    tuning: Tuning = DEFAULT,
    timing: Timing = DEFAULT_TIMING,
    unusable: Collection[str] = (),
    *,
    noise_secret: str | None = None,
    members: CurrentMembers | None = None,
    opened: float | None = None,
    leaves_cleanup: bool = False,
    is_method_replaced: bool = False,
    keeps_failure: bool = False,
    outage_seconds: float = 0.0,
    awaits_silent: Callable[[], bool] = lambda: False,
) -> Finished:
    """Call ``run_on_platform`` with the wait policy that these arguments stand for."""
    policy = SINGLE_ROUND if opened is None else SERIES
    policy = replace(policy, awaits_store=outage_seconds > 0, awaits_silent=awaits_silent)
    if is_method_replaced:
        policy = replace(policy, awaits_platform=False)
    return await run_on_platform(
        spec,
        updates,
        output,
        platform,
        wait,
        watch,
        ca_pem,
        tuning,
        timing,
        unusable,
        noise_secret=noise_secret,
        members=members,
        policy=policy,
        opened=opened,
        leaves_cleanup=leaves_cleanup,
        keeps_failure=keeps_failure,
        outage_seconds=outage_seconds,
    )
