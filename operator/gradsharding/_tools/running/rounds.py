"""Run one round, with this process as its coordinator."""

import asyncio
import time
from collections.abc import Callable, Collection, Coroutine
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any

from gradsharding._coordinator.execution.driver import RoundDriver, Watch
from gradsharding._coordinator.execution.functions import (
    CaPem,
    function_spec,
    with_default_concurrency,
)
from gradsharding._coordinator.execution.store_retries import retry_until_reachable
from gradsharding._coordinator.planning.sizing.tuning import DEFAULT, Tuning
from gradsharding._coordinator.platforms.base import Platform, StartsEarly
from gradsharding._coordinator.platforms.registry import measured_cost
from gradsharding._coordinator.rounds.options import CurrentMembers, RoundOptions
from gradsharding._coordinator.rounds.reconcile import Round
from gradsharding._coordinator.rounds.state.step import Calls, Finished, RoundPhase, Step
from gradsharding._coordinator.rounds.state.timing import DEFAULT_TIMING, Timing
from gradsharding._coordinator.rounds.wait_policy import SINGLE_ROUND, WaitPolicy
from gradsharding._shared.store import Bucket
from gradsharding._shared.store.preflight import preflight
from gradsharding._shared.store.wire import outages
from gradsharding._tools.custom_methods.method_file import Reference
from gradsharding._tools.session.arguments import check_callback, require_posix, secret_for
from gradsharding._tools.session.background import BackgroundLoop
from gradsharding._tools.session.connections import following_certificates
from gradsharding._tools.session.custom_method import (
    check_method_file,
    method_slips,
    with_method_file,
)
from gradsharding._tools.session.progress import ProgressReporter, RoundObserver, RoundProgress
from gradsharding._tools.session.resources import Resource, read_round
from gradsharding._tools.session.results import RoundResult, round_result
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.spec import RoundSpec, cli_uid
from gradsharding.errors import ResourceError, RoundFailed


def run_round(
    resource: Resource,
    *,
    platform: str = "local",
    wait: bool = True,
    output_key: str | None = None,
    endpoint: str | None = None,
    profile: str | None = None,
    noise_secret: str | None = None,
    progress: Callable[[RoundProgress], object] | None = None,
    check: bool = True,
    method: Reference | None = None,
) -> RoundResult:
    """Wait for updates, aggregate them, and write the output and its manifest.

    KeyboardInterrupt stops the reducers and is re-raised; call again to resume. If the round has
    already succeeded, its stored result is returned.

    Args:
        resource: The path of an AggregationRound file, or the same document as a mapping.
        platform: Where reducers run: `local` (processes, memory-capped on Linux) or `lambda`.
        wait: If false, start with the updates that exist, provided there are `minCount`.
        output_key: Overrides `spec.output.key`, which makes this a separate round.
        endpoint: Overrides the store's URL without changing the round's identity.
        profile: The AWS profile to use. Defaults to the standard credential lookup.
        noise_secret: The secret for `spec.aggregation.noise`. Defaults to the environment
            variable `GRADSHARDING_NOISE_SECRET`.
        progress: Called on the calling thread with each `RoundProgress`. If it raises, the round
            stops as on KeyboardInterrupt.
        check: If false, return the result of a failed round instead of raising.
        method: The path of the file that `aggregation.custom` names. Local reducers need it.

    Returns:
        The outcome, with the location of the output.

    Raises:
        RoundFailed: The round failed and `check` is true, or the platform is unusable.
        ResourceError: The resource is unreadable, invalid or suspended.
        StoreError: The store is unreachable, denies access or lacks a required feature.
        UsageError: An argument is invalid.
    """
    require_posix("run_round")
    check_callback("progress", progress)
    runtime = Runtime(profile, endpoint, method=method)
    loop = BackgroundLoop()
    result = execute_round(
        runtime.with_output_key(read_round(resource), output_key),
        runtime,
        platform,
        wait,
        nullcontext(ProgressReporter(loop.relay(progress))),
        loop.run,
        noise_secret,
    )
    if check and not result.succeeded:
        raise RoundFailed(result.reason, result.message)
    return result


def execute_round(
    spec: RoundSpec,
    runtime: Runtime,
    platform: str,
    wait: bool,
    observing: AbstractContextManager[RoundObserver],
    run: Callable[[Coroutine[Any, Any, Finished]], Finished],
    noise_secret: str | None = None,
) -> RoundResult:
    """Run a round for the SDK or the CLI. ``run`` supplies the event loop and handles Ctrl-C."""
    started = time.monotonic()
    if spec.octal_numbers:
        raise ResourceError(spec.octal_numbers[0])
    runtime.check_platform(platform)
    check_method_file(spec, runtime)
    slips = method_slips(spec, runtime)
    updates, output = runtime.buckets(spec)
    with runtime.cluster_hint(spec), observing as observer:
        opened = runtime.open_platform(platform, spec, runtime.profile, observer.read)
        work = run_on_platform(
            spec,
            updates,
            output,
            with_method_file(opened, spec, runtime),
            wait,
            observer.watch,
            following_certificates(spec),
            runtime.tuning,
            runtime.timing,
            noise_secret=noise_secret,
        )
        finished = run(work)
    result = round_result(spec, finished, time.monotonic() - started)
    return replace(result, warnings=(*result.warnings, *slips))


async def run_on_platform(
    spec: RoundSpec,
    updates: Bucket,
    output: Bucket,
    platform: Platform,
    wait: bool,
    watch: Watch,
    ca_pem: CaPem = None,
    tuning: Tuning = DEFAULT,
    timing: Timing = DEFAULT_TIMING,
    unusable: Collection[str] = (),
    *,
    noise_secret: str | None = None,
    members: CurrentMembers | None = None,
    policy: WaitPolicy = SINGLE_ROUND,
    opened: float | None = None,
    leaves_cleanup: bool = False,
    keeps_failure: bool = False,
    outage_seconds: float = 0.0,
) -> Finished:
    """Start or resume a round on open buckets. Cancellation leaves it resumable.

    Args:
        spec: The round.
        updates: The bucket of the updates.
        output: The bucket of the output.
        platform: Invokes the reducers.
        wait: Whether to wait for more updates than `minCount`.
        watch: Called after each reconciliation.
        ca_pem: Additional CA certificates for the reducers to trust.
        tuning: Limits for partitioning the round.
        timing: Polling intervals.
        unusable: ETags of updates that an earlier attempt could not use, and that their clients
            are expected to replace.
        noise_secret: Defaults to the environment variable `GRADSHARDING_NOISE_SECRET`.
        members: Returns the current members, if they can change while the round collects. It is
            called often and from any thread, so it must not block. Defaults to `spec.members`.
        policy: The trouble that the round waits for instead of failing.
        opened: For a round of a series, the Unix time at which this run announced it.
        leaves_cleanup: Whether the caller removes the working objects of a round that ends as
            `Succeeded`, as a series does once it has announced the next round.
        keeps_failure: Whether to report a stored failure instead of running the round again.
        outage_seconds: The least time for which an unreachable, full or read-only store is
            retried.

    Returns:
        The outcome, whether the round succeeded or failed.

    Raises:
        ResourceError: The round is suspended or lacks its noise secret.
        RoundFailed: The platform is unusable.
        StoreError: The store is unreachable or denies access.
    """
    if spec.suspend:
        raise ResourceError("spec.suspend is true: set it to false to start the round")
    spec = with_default_concurrency(spec, updates, platform.capabilities)
    options = RoundOptions(
        started=time.time() if opened is None else opened,
        policy=policy,
        leaves_cleanup=leaves_cleanup,
        wait=wait,
        rerun=True,
        check_store=preflight,
        price=measured_cost,
        tuning=tuning,
        timing=timing,
        unusable=lambda: unusable,
        members=members,
        monotonic=time.monotonic,
    )
    round_ = Round(spec, cli_uid(spec), updates, output, options)
    driver = RoundDriver(round_, platform, ca_pem, noise_secret=secret_for(spec, noise_secret))
    await retry_until_reachable(
        lambda: asyncio.to_thread(round_.prepare_rerun, keeps_failure=keeps_failure),
        tries=0,
        tell=lambda _error: round_.collection.timer.note_outage(options.started),
        seconds=outage_seconds,
    )
    monitor = outages.Watch()

    def observe(step: Step, calls: Calls) -> None:
        # While reducers run, this process sends too few requests to notice an outage soon.
        if step.phase is RoundPhase.REDUCING:
            monitor.start(output.origin)
        else:
            monitor.stop()
        watch(step, calls)

    if isinstance(platform, StartsEarly):
        shards = spec.function.shards or 1
        platform.start_early(function_spec(spec, updates, output, ca_pem, shards))
    try:
        return await driver.run(observe, outage_seconds=outage_seconds)
    finally:
        monitor.stop()
