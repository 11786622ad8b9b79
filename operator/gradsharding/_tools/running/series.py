"""Run a series of rounds, with this process as their coordinator."""

import logging
import time
from collections.abc import Callable, Collection, Coroutine
from contextlib import AbstractContextManager, nullcontext
from dataclasses import replace
from typing import Any, NamedTuple

from gradsharding._coordinator.execution.functions import check_usable
from gradsharding._coordinator.platforms.local.pool import ReducerPool
from gradsharding._coordinator.rounds.state.step import Calls, Finished, RoundPhase, Step
from gradsharding._coordinator.rounds.wait_policy import SERIES, TRIAL, WaitPolicy
from gradsharding._coordinator.series.edits import awaits_silent_in, members_of
from gradsharding._coordinator.series.session import SeriesSession
from gradsharding._shared.store import Bucket
from gradsharding._tools.custom_methods.method_file import Reference
from gradsharding._tools.running.rounds import run_on_platform
from gradsharding._tools.running.series_loop import SeriesEnd, SeriesRun, ServeSites
from gradsharding._tools.session.arguments import check_callback, require_posix
from gradsharding._tools.session.background import BackgroundLoop
from gradsharding._tools.session.connections import following_certificates, lambda_access
from gradsharding._tools.session.custom_method import (
    check_method_file,
    is_method_replaced,
    method_slips,
    with_method_file,
)
from gradsharding._tools.session.progress import ProgressReporter, RoundObserver, RoundProgress
from gradsharding._tools.session.resources import Resource, read_series
from gradsharding._tools.session.results import RoundResult, SeriesResult
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.session.series_file import SeriesFile
from gradsharding.api.series import ALL_DISCARDED, MORE_ROUNDS, SeriesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ModelWarning, RoundFailed
from gradsharding.errors.reason import AnyReason, Reason

_log = logging.getLogger(__name__)


class SeriesCallbacks(NamedTuple):
    """Receivers of each round's progress (by number), status messages and each attempt's result."""

    observe: Callable[[int], AbstractContextManager[RoundObserver]]
    notify: Callable[[str], None]
    on_round: Callable[[RoundResult], None]
    on_slip: Callable[[ModelWarning], None] | None = None
    """Receives the warnings about a custom method, before the first round."""


def run_series(
    resource: Resource,
    *,
    platform: str = "local",
    endpoint: str | None = None,
    profile: str | None = None,
    noise_secret: str | None = None,
    progress: Callable[[RoundProgress], object] | None = None,
    on_round: Callable[[RoundResult], object] | None = None,
    check: bool = True,
    method: Reference | None = None,
) -> SeriesResult:
    """Run the remaining rounds of a series, and keep its pointer current for clients.

    KeyboardInterrupt stops the reducers and is re-raised; call again to resume. Callbacks run on
    the calling thread while the series continues. If one raises, the series stops in the same way.
    If `resource` is a path, edits of that file apply while the series runs, except for those of
    `template.store`, `pointer` and Secrets.

    Args:
        resource: The path of an AggregationSeries file, or the same document as a mapping.
        platform: Where reducers run: `local` (processes, memory-capped on Linux) or `lambda`.
        endpoint: Overrides the store's URL without changing the identity of the rounds.
        profile: The AWS profile to use. Defaults to the standard credential lookup.
        noise_secret: The secret for `aggregation.noise`. Defaults to the environment variable
            `GRADSHARDING_NOISE_SECRET`.
        progress: Called with each `RoundProgress`.
        on_round: Called with the `RoundResult` of each attempt, including failed ones.
        check: If false, return the result of a failed series instead of raising.
        method: The path of the file that `aggregation.custom` names. Local reducers need it.

    Returns:
        The outcome, with the location of the latest model.

    Raises:
        RoundFailed: The series failed and `check` is true, or the platform is unusable.
        ResourceError: The resource is unreadable, invalid or suspended, the initial model is
            missing, or the pointer or an output belongs to another series.
        StoreError: The store denies access, lacks a required feature, or is unreachable at the
            start or for longer than `activeDeadlineSeconds`.
        UsageError: An argument is invalid.
    """
    require_posix("run_series")
    check_callback("progress", progress)
    check_callback("on_round", on_round)
    loop = BackgroundLoop()
    callbacks = SeriesCallbacks(
        lambda number: nullcontext(ProgressReporter(loop.relay(progress), number)),
        _log.info,
        loop.relay(on_round),
        _log.warning,
    )
    series = read_series(resource)
    runtime = Runtime(profile, endpoint, method=method)
    file = SeriesFile(resource, series, _log.info, _log.warning)
    result = execute_series(series, runtime, platform, callbacks, loop.run, noise_secret, file)
    if check and not result.succeeded:
        raise RoundFailed(result.reason, result.message)
    return result


def execute_series(
    series: SeriesSpec,
    runtime: Runtime,
    platform: str,
    callbacks: SeriesCallbacks,
    run: Callable[[Coroutine[Any, Any, SeriesEnd]], SeriesEnd],
    noise_secret: str | None = None,
    file: SeriesFile | None = None,
    serve_sites: ServeSites | None = None,
    *,
    keeps_manifests: bool = True,
) -> SeriesResult:
    """Run a series for the SDK or the CLI. ``run`` supplies the event loop and handles Ctrl-C."""
    started = time.monotonic()
    pool = ReducerPool()
    kept = (pool, lambda_access(runtime.profile))
    runtime.check_platform(platform)
    first = series.round(series.first_round, None)
    updates, output = runtime.buckets(first)
    certificates = following_certificates(first)
    collection_seconds: float | None = None

    async def run_one(
        spec: RoundSpec, unusable: Collection[str], on_step: Callable[[Step], None]
    ) -> Finished:
        begun = time.monotonic()
        timing = runtime.timing.in_series(collection_seconds)
        with callbacks.observe(series_run.round_number) as observer:

            def watch(step: Step, calls: Calls) -> None:
                nonlocal begun, collection_seconds
                if begun and step.phase is not RoundPhase.COLLECTING:
                    collection_seconds = time.monotonic() - begun
                    begun = 0.0
                on_step(step)
                observer.watch(step, calls)

            opened = runtime.open_platform(platform, spec, runtime.profile, observer.read, *kept)
            return await run_on_platform(
                spec,
                updates,
                output,
                with_method_file(opened, spec, runtime, callbacks.notify),
                True,
                watch,
                certificates,
                runtime.tuning,
                timing,
                unusable,
                noise_secret=noise_secret,
                members=lambda: members_of(series_run.series, spec),
                policy=_wait_policy(series_run, spec, runtime),
                opened=series_run.opened,
                leaves_cleanup=True,
                keeps_failure=not series_run.may_discard_failure,
                outage_seconds=series_run.outage_seconds,
            )

    pointer = pointer_bucket(series, first, runtime, updates, output)
    session = SeriesSession(series, updates, output, pointer)
    serve = None if serve_sites is None else lambda current: serve_sites(current, updates)
    series_run = SeriesRun(
        session,
        run_one,
        callbacks.notify,
        callbacks.on_round,
        file=file,
        serve_sites=serve,
        awaits_store=runtime.awaits_store,
        keeps_manifests=keeps_manifests,
    )

    async def check_platform() -> None:
        opened = runtime.open_platform(platform, first, runtime.profile, lambda *_: None, *kept)
        check_method_file(first, runtime)
        if callbacks.on_slip is not None:
            for warning in method_slips(first, runtime):
                callbacks.on_slip(warning)
        checked = with_method_file(opened, first, runtime)
        await check_usable(checked, first, updates, output, tuning=runtime.tuning)

    async def run_all() -> SeriesEnd:
        with pool:  # closed in the thread that started its reducers
            return await series_run.run(check_platform if series.rounds else None)

    with runtime.cluster_hint(first):
        end = run(run_all())
    return _result(series_run.series, first.output.bucket, end, time.monotonic() - started)


def _wait_policy(series_run: SeriesRun, spec: RoundSpec, runtime: Runtime) -> WaitPolicy:
    policy = TRIAL
    if runtime.awaits_store:
        policy = replace(SERIES, awaits_silent=lambda: awaits_silent_in(series_run.series, spec))
    if is_method_replaced(spec, series_run.series):  # the round's own file may never return
        policy = replace(policy, awaits_platform=False)
    return policy


def pointer_bucket(
    series: SeriesSpec, first: RoundSpec, runtime: Runtime, updates: Bucket, output: Bucket
) -> Bucket | None:
    """Return the pointer's bucket, which is opened unless it is one of the round's."""
    if series.pointer is None:
        return None
    name = series.pointer.bucket
    opened = {first.updates.bucket: updates, first.output.bucket: output}
    if name in opened:
        return opened[name]
    return runtime.buckets(replace(first, updates=replace(first.updates, bucket=name)))[0]


def _result(series: SeriesSpec, bucket: str, end: SeriesEnd, seconds: float) -> SeriesResult:
    progress = end.progress
    failure = end.failure
    reason: AnyReason
    if failure is not None:
        reason = failure.reason
        message = f"round {failure.round}: {failure.message}"
    elif not series.rounds:
        reason = Reason.SUCCEEDED if end.position.ended else end.position.reason
        message = end.position.message
    elif progress.succeeded and not end.position.ended:
        reason = end.position.reason
        message = end.position.message
    elif progress.succeeded:
        reason = Reason.SUCCEEDED
        message = f"{progress.succeeded} of {series.rounds} rounds are done"
        if progress.dropped:
            message += f"; discarded or abandoned: {len(progress.dropped)}"
        if progress.stop is not None:
            message += f"; {progress.stop.describe()}"
    elif progress.dropped:
        reason = Reason.ROUND_FAILED
        message = ALL_DISCARDED
    else:
        reason = Reason.ROUND_FAILED
        remedy = "Fix the cause, then set spec.onRoundFailure to Stop to run them again"
        message = f"every round failed and was skipped. {MORE_ROUNDS if series.secure else remedy}"
    last = progress.last_successful_round
    return SeriesResult(
        succeeded=reason is Reason.SUCCEEDED,
        reason=reason,
        message=message,
        name=series.name,
        rounds=end.rounds,
        completed=progress.succeeded,
        skipped=progress.skipped,
        failed_round=None if failure is None else failure.round,
        bucket=bucket,
        key=None if last is None else series.output_key(last),
        seconds=seconds,
        metrics=dict(end.standing.metrics),
        best=end.standing.best,
        _warnings=end.standing.warnings,
        coverage=dict(end.standing.coverage),
        member_coverage=dict(end.standing.member_coverage),
        discarded=progress.dropped,
        finished_early=progress.stop is not None,
    )
