"""Reconcile a round: read the store and take the next step. The CLI and operator share this code.

The store is the only durable state. A reconciliation may be interrupted at any request, repeated,
or run concurrently in another process: conditional PUTs make every decision, and every rule starts
from stored objects. The first matching rule applies:

0. This round's manifest exists, and the output names its plan: clean up, Succeeded.
1. A revision's outcome is Failed: finish cleaning up, Failed.
2. The output names a stored plan of this round, of any revision: write the manifest.
3. Something else occupies the output key: AlreadyCommitted, or fail with OutputExists.
4. A plan exists: resume the highest revision.
5. Collect updates. At quorum create the uploads and store the plan. With secure aggregation,
   collecting means closing the five phases of its protocol.

A ``Round`` never invokes a function. It receives the state of the invocations as ``Calls``, and
returns a ``Step`` that says what to invoke and when to reconcile again. It keeps caches, timers and
poll counts in memory, but another process can resume the round without them.

Each revision has one plan and one outcome, and the first writer of each wins. The output appears
before the manifest, and cleanup deletes the round's working objects last. ``read_stored``
therefore reads the listing before the output: if cleanup has already emptied the listing, it finds
the output, and does not mistake a finished round for a new one.

Listings and the process's own writes are reused, because a LIST costs as much as a PUT. That equals
pausing after a read, which the protocol allows. After writing a plan, a round lists again, because
another process may have finished it. A waiting round lists its updates during those first reads,
but uses them only under rule 5.
"""

import json
import time
from collections.abc import Callable, Collection
from dataclasses import dataclass, replace
from functools import partial
from math import inf

from gradsharding.api.members import Member
from gradsharding.api.spec import RoundSpec
from gradsharding.documents.manifest import Manifest
from gradsharding.errors import GradsShardingError, RoundFailed, StoreError
from gradsharding.planning.inputs.secure import SecurePlan
from gradsharding.planning.plan import Plan
from gradsharding.planning.planner import check_patch
from gradsharding.planning.sizing.tuning import DEFAULT, Tuning
from gradsharding.reason import AnyReason, Reason
from gradsharding.reason.blocker import Blocker
from gradsharding.rounds.collection.base_model import (
    BaseInputs,
    are_pinned,
    companion_keys,
    occupied_key,
    read_base_inputs,
)
from gradsharding.rounds.collection.collect import Collector, Quorum, closing_count, quorum
from gradsharding.rounds.collection.collected import Collected, Replacements
from gradsharding.rounds.collection.collection_status import listing_state, waiting_step
from gradsharding.rounds.collection.config_files import config_files, copy_config
from gradsharding.rounds.collection.propose import propose, quorum_failure
from gradsharding.rounds.collection.silence import Silence, find_silence, secure_silence
from gradsharding.rounds.forecast import Forecast, KnownInputs, plain_forecast, secure_forecast
from gradsharding.rounds.peeks import UpdatePeeks
from gradsharding.rounds.results import is_final, manifest_damage
from gradsharding.rounds.rules.cleanup import (
    clean_up,
    clear_round_store,
    discard_earlier_run,
    remove_states_without_model,
    sweep_uploads,
)
from gradsharding.rounds.rules.committed import (
    commits,
    output_exists_message,
    stale_result_message,
)
from gradsharding.rounds.rules.complete import Completing
from gradsharding.rounds.rules.context import (
    Context,
    Observation,
    Revision,
    all_calls,
    fail,
    state_exists,
)
from gradsharding.rounds.rules.lost_digests import LostDigests
from gradsharding.rounds.rules.manifest import Commit, Price, manifest, no_participation
from gradsharding.rounds.rules.platform_hold import PlatformHold
from gradsharding.rounds.rules.revise import discover_updates_region, put_plan, reduce, revise
from gradsharding.rounds.rules.stored import StoredRound, read_stored
from gradsharding.rounds.rules.write_probe import WriteProbe
from gradsharding.rounds.secure.board import mark_failed
from gradsharding.rounds.secure.exchange import Poll, SecureCollection
from gradsharding.rounds.state.keys import Keys
from gradsharding.rounds.state.outcome import Decision, Verdict
from gradsharding.rounds.state.output import Output
from gradsharding.rounds.state.overlap import read_both, read_each
from gradsharding.rounds.state.progress import Progress, fully_uploaded, progress
from gradsharding.rounds.state.round_store import RoundStore
from gradsharding.rounds.state.step import Calls, Finished, Intent, RoundPhase, Step
from gradsharding.rounds.state.timing import DEFAULT_TIMING, Cadence, Timing
from gradsharding.rounds.timer import CollectionTimer
from gradsharding.rounds.wait_policy import WaitPolicy
from gradsharding.store import Bucket
from gradsharding.store.clock import monotonic_for
from gradsharding_reducer.task import ContractError

MISSING_RECORD_POLLS = 3
"""Reconciliations before missing records count as lost, and the outputs are hashed instead."""

RESPONSE_POLLS = 3
"""Reconciliations to wait, before writing the manifest, for responses of invocations that have
stored their record. Only the response includes the platform and billed duration."""

CurrentMembers = Callable[[], tuple[Member, ...] | None]
"""Returns the members as they are now. It is called often and from any thread, so it must neither
block nor raise."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RoundOptions(WaitPolicy):
    """The options with which a process runs a round, in addition to its wait policy.

    Attributes:
        started: Start of the active and collection deadlines, in Unix seconds.
        leaves_cleanup: The caller cleans up a round that ends as Succeeded, so that it can
            announce the next round first.
        wait: If False, treat the collection deadline as reached.
        rerun: The round may already have run under this UID. If the first reconciliation finds it
            committed, it succeeds only if no update is new or changed.
        unusable: Returns the ETags of updates that an earlier run could not use. The round waits
            for their replacements until the deadline.
        members: Replaces ``spec.members`` if they can change while the round collects.
        monotonic: Reveals jumps of ``clock``, which count as a restart of the process.
        check_store: Called before the first plan; raises StoreUnsupported.
        price: Computes the cost of the round, whether it succeeds or fails.
    """

    started: float
    leaves_cleanup: bool = False
    wait: bool = True
    rerun: bool = False
    unusable: Callable[[], Collection[str]] = tuple
    members: CurrentMembers | None = None
    monotonic: Callable[[], float] | None = None
    check_store: Callable[[Bucket, str], None] = lambda _bucket, _prefix: None
    price: Price = lambda _document: None
    clock: Callable[[], float] = time.time
    tuning: Tuning = DEFAULT
    timing: Timing = DEFAULT_TIMING


@dataclass(frozen=True, slots=True)
class _ListedUpdates:
    """The updates of one listing. ``begun`` is a Unix time no later than its start."""

    collected: Collected
    begun: float


class Round:
    """One process's view of a round. It is synchronous, not thread-safe, and uses only the store."""

    def __init__(
        self, spec: RoundSpec, uid: str, updates: Bucket, output: Bucket, options: RoundOptions
    ) -> None:
        keys = Keys(spec.output.key, uid, companion_keys(spec))
        store = RoundStore(output, keys)
        clock = options.clock
        monotonic = options.monotonic or monotonic_for(clock)
        price = options.price
        tuning = options.tuning
        timing = options.timing
        self._collector = Collector.of(updates, spec, tuning.max_listed, output)
        self._exchange = (
            SecureCollection(
                spec, updates, self._collector, clock, monotonic, timing, tuning.max_listed
            )
            if spec.secure
            else None
        )
        absent = self._exchange.board.absent if self._exchange else {}
        self.context = Context(
            spec, uid, updates, output, keys, store, clock, monotonic, tuning, timing, price, absent
        )
        self.started = options.started
        """Start of the collection deadline. Resuming a suspended round moves it."""
        self._options = options
        self._rerun = options.rerun
        self._replacements = Replacements(options.unusable)
        self._completing = Completing(self.context)
        self._lost_digests = LostDigests(self.context)
        self._platform_hold = PlatformHold(
            self.context, awaits_platform=options.awaits_platform, awaits_store=options.awaits_store
        )
        self._write_probe = WriteProbe(self.context)
        self._cadence = Cadence(timing.shortest, timing.longest)
        self._peeks = UpdatePeeks(self.context, self._list_updates)
        self.peek_delay = inf
        """Seconds from the last reconciliation or ``peek`` until the next ``peek`` is due."""
        self._current_members = options.members or (lambda: spec.members)
        self._listed_members = spec.members
        self._collected: Collected | None = None
        self._is_waiting = False
        """Whether the last reconciliation left a plain round waiting for updates."""
        self._knows_updates_region = updates.name == output.name
        self._base_inputs: BaseInputs | None = None
        self._written_manifest: Manifest | None = None
        self._stop_requested = False
        self._missing_record_polls = 0
        self._response_polls = 0
        self._timer = CollectionTimer(
            self.context,
            self._exchange,
            self.started,
            is_stored=options.keeps_deadline,
            monotonic=options.monotonic,
        )

    @property
    def has_new_members(self) -> bool:
        """Whether the members have changed since the last listing of the updates."""
        return self._current_members() != self._listed_members

    def prepare_rerun(self, *, keeps_failure: bool = False) -> None:
        """Discard an earlier failure, or a result whose output was deleted, before reconciling.

        An outcome that this release cannot read is left for ``reconcile`` to report, and so is the
        failure of a secure round. With ``keeps_failure``, any failure is left.
        """
        with self._timer.using_store():
            discard_earlier_run(
                self.context, keeps_result=self._options.keeps_result, keeps_failure=keeps_failure
            )

    def reconcile(self, calls: Calls, intent: Intent = Intent.RUN) -> Step:
        """Reconcile once. Raises StoreError, after which it is safe to retry."""
        self.peek_delay = inf
        try:
            with self._timer.using_store():
                step = self._apply_rules(calls, intent)
        except ContractError as error:
            # The round may be half done, so its objects are left for a release that can read them.
            remedy = (
                "a later release wrote it or it is damaged; upgrade to finish the round, or "
                f"delete the objects under {self.context.keys.folder}"
            )
            return self._finish(False, Reason.INCOMPATIBLE_RELEASE, f"{error}: {remedy}", None)
        self._timer.note_step(step.until)
        self._timer.expect_in(min(step.delay, self.peek_delay))
        limit = self.context.spec.active_deadline_seconds
        is_undecided = step.phase in (RoundPhase.COLLECTING, RoundPhase.REDUCING)
        if limit is not None and is_undecided and step.delay:
            left = self._options.started + limit - self.context.clock()
            step = replace(step, delay=min(step.delay, max(1.0, left)))
        return step

    def note_outage(self, since: float) -> None:
        """Stop the deadlines of the collection until the store can be used again.

        Rejected keys count too, since they have also signed the sites' URLs.
        """
        self._timer.note_outage(since)

    def note_earlier_outage(self) -> None:
        """Give the collection its full time again, after an outage whose start is unknown."""
        self._timer.note_earlier_outage()

    def peek(self) -> bool:
        """Look only for the updates of a collecting round, and return whether to reconcile early.

        It writes nothing and decides nothing. Errors are left for the reconciliation to report.
        """
        self.peek_delay = inf
        peeks = self._exchange or self._peeks
        try:
            with self._timer.using_store():
                is_due = self._timer.has_news or peeks.peek()
        except GradsShardingError:
            return True
        self.peek_delay = peeks.peek_delay
        self._timer.expect_in(self.peek_delay)
        return is_due or self._timer.has_news

    def forecast(self, step: Step) -> Forecast | None:
        """Return the prospects after the last ``step``, if it waits for sites and knows a layout.

        Without a base or an update, it reads the header of ``updates.model``, once per round.
        Raises StoreError.
        """
        collected = self._collected
        if step.until is None or collected is None:
            return None
        base = self._base_inputs
        layout = base.layout if base else collected.layout or self._collector.expected.layout()
        if layout is None:
            return None
        inputs = KnownInputs(self.context.spec, self.context.tuning, collected, base, layout)
        if self._exchange is not None:
            return secure_forecast(inputs, step, self._exchange.board.transcript.phase)
        return plain_forecast(inputs, step, len(self._replacements.awaited(collected)))

    def _list_updates(self) -> Collected:
        base = self._base_inputs
        return self._collector.collect(base.layout if base else None, self._listed_members)

    def _read(self, calls: Calls, intent: Intent) -> tuple[StoredRound, _ListedUpdates | None]:
        """Read the stored round and, if rule 5 is likely to apply, its updates at the same time."""
        read_round = partial(read_stored, self.context, calls, self._completing.take_expected())
        was_waiting = self._is_waiting
        self._is_waiting = False  # an error of the updates must not hold up the other rules again
        if was_waiting and intent is Intent.RUN:
            return read_both(read_round, self._list_early)
        return read_round(), None

    def _list_early(self) -> _ListedUpdates | None:
        """List the updates against the known base. Return None if that has changed."""
        begun = self.context.clock()
        self._listed_members = self._current_members()
        base = self._base_inputs
        if base is None:
            return _ListedUpdates(self._list_updates(), begun)
        is_pinned, collected = read_both(
            partial(are_pinned, self.context.output, base), self._list_updates
        )
        return _ListedUpdates(collected, begun) if is_pinned else None

    def _apply_rules(self, calls: Calls, intent: Intent) -> Step:
        context = self.context
        written = self._written_manifest
        self._written_manifest = None
        if written is not None:  # the previous reconciliation made rule 0 true
            return self._succeeded(written, calls)
        stored, early = self._read(calls, intent)
        if stored.committed is not None:
            return self._succeeded(stored.committed, calls)
        self._rerun = False
        listing = stored.listing
        decided = stored.decided
        out = stored.output
        observation = Observation(listing, decided, calls, intent)
        if decided is not None and decided.verdict is Verdict.FAILED:
            return self._failed(decided, observation)
        if out is not None:
            own = self._own_plan(out)
            return (
                self._handle_occupied(out, observation)
                if own is None
                else self._commit(*own, out, observation)
            )
        # An outcome without its plan was written by a concurrent process after cleanup.
        is_decided = decided is not None and decided.revision in listing.planned
        if not is_decided or (decided is not None and decided.verdict is Verdict.NEXT):
            terminal_failure = self._terminal_failure(intent)
            if terminal_failure is not None:
                return fail(context, observation, terminal_failure, collected=self._collected)
        if listing.planned:
            return self._platform_hold.with_blocker(self._resume(observation))
        if intent is Intent.SUSPEND:
            self._timer.suspend(listing)
            # Resuming triggers a reconciliation, so the long delay is harmless.
            return Step(RoundPhase.COLLECTING, delay=context.timing.longest, message="suspended")
        if self._write_probe.is_due:
            self._check_writes(early or self._list_early())
        self._timer.update(listing, self.started)
        if self._timer.was_absent:
            early = None  # its time may be from before a jump of the clock
        step = (
            self._collect(observation) if early is None else self._close_or_wait(early, observation)
        )
        if step.until is None:
            return step
        self._is_waiting = self._exchange is None
        self._timer.save()
        if self._options.awaits_store:
            step = self._write_probe.follow(step)
        return replace(step, deadline=self._timer.until)

    def _check_writes(self, listed: _ListedUpdates | None) -> None:
        """Move the deadline if the store takes no updates. Raises StoreError to stop the round."""
        collected = None if listed is None else listed.collected
        if collected is not None and self._has_all_updates(collected):
            return
        begun = self.context.clock()
        try:
            self._write_probe.check(collected, expects_updates=not self._has_survivors)
        except StoreError as error:
            if collected is None or not self._can_do_without_updates(collected):
                self.note_outage(begun - self._write_probe.unnoticed_seconds)
                raise
            self._write_probe.tolerate(error)
            self._timer.extend_once()

    def _has_all_updates(self, collected: Collected) -> bool:
        """Return whether no site needs to write. The updates may have used up their bucket's quota."""
        if self._exchange is not None:
            return False
        needed = closing_count(self.context.spec, collected)
        if needed is None or self._replacements.awaited(collected):
            return False
        return len(collected.accepted) >= needed

    def _can_do_without_updates(self, collected: Collected) -> bool:
        """Return whether closing could succeed although the updates' bucket takes no more.

        A bucket that the model shares has no room for that either, so waiting costs nothing.
        """
        context = self.context
        if context.updates.name == context.output.name or self._has_survivors:
            return False
        return len(collected.accepted) >= context.spec.least_updates

    @property
    def _has_survivors(self) -> bool:
        """Whether a secure round has its updates, and needs only short messages from their sites."""
        return self._exchange is not None and bool(self._exchange.board.transcript.survivors)

    # Rules 0 and 1: the round has ended

    def _succeeded(self, committed: Manifest, calls: Calls) -> Step:
        if self._must_stop(calls):
            return self._request_stop()
        if self._rerun or not self._options.leaves_cleanup:
            self._clean_up()
        if self._rerun:
            message = stale_result_message(self.context, committed, "this round")
            if message is not None:
                return self._finish(False, Reason.OUTPUT_EXISTS, message, committed)
            message = "this round is already committed, and no update is new or changed since"
            return self._finish(True, Reason.ALREADY_COMMITTED, message, committed)
        where = f"{self.context.spec.output.bucket}/{self.context.keys.output}"
        count = len(committed.participants)
        message = f"averaged {count} update{'s' * (count != 1)} into {where}"
        return self._finish(True, Reason.SUCCEEDED, message, committed)

    def _failed(self, decided: Decision, observation: Observation) -> Step:
        context = self.context
        sweep_uploads(context.output, context.keys)
        remove_states_without_model(context.output, context.keys)
        if self._must_stop(observation.calls):
            # Running invocations may still upload parts, so the next reconciliation sweeps again.
            return self._request_stop()
        stored = context.round_store.outcome_manifest(decided.revision)
        if context.spec.secure and stored and is_final(stored):
            mark_failed(context.updates, context.spec.updates.prefix)
        is_deleted = observation.intent is Intent.DELETE
        keep = () if is_deleted else (context.keys.outcome(decided.revision),)
        clear_round_store(context.output, context.keys, keep=keep)
        return self._finish(False, decided.reason, decided.message, stored)

    def _finish(
        self, succeeded: bool, reason: AnyReason, message: str, stored: Manifest | None
    ) -> Step:
        """Build the last step. Without a readable manifest or outcome, it reports no updates."""
        uid = self.context.uid
        spec = self.context.spec
        document = stored.document if stored else no_participation(uid, spec.digest())
        return Step(RoundPhase.ENDING, finished=Finished(succeeded, reason, message, document))

    def _must_stop(self, calls: Calls) -> bool:
        """Return whether to stop invocations first, since their records would outlast cleanup."""
        return bool(calls.running) and not self._stop_requested

    def _request_stop(self) -> Step:
        """Request a stop, only once: abandoned functions may keep running, which is harmless."""
        self._stop_requested = True
        return Step(RoundPhase.ENDING, stop=True)

    def _clean_up(self) -> None:
        clean_up(self.context.output, self.context.keys)

    def _terminal_failure(self, intent: Intent) -> RoundFailed | None:
        """Return the failure due to deletion or the active deadline, regardless of invocations."""
        if intent is Intent.DELETE:
            return RoundFailed(Reason.DELETED, "the round was deleted before it completed")
        limit = self.context.spec.active_deadline_seconds
        if limit is not None and self.context.clock() > self._options.started + limit:
            return RoundFailed(
                Reason.DEADLINE_EXCEEDED,
                f"the round did not finish within spec.activeDeadlineSeconds ({limit} s)",
            )
        return None

    # Rules 2 and 3: the output key is occupied

    def _own_plan(self, out: Output) -> tuple[Plan, str] | None:
        """Return this round's stored plan that an output names, with its digest."""
        if out.plan is None or out.plan[0] != self.context.uid:
            return None
        stored = self.context.round_store.plan(out.plan[1])
        return stored if stored is not None and stored[1] == out.plan[2] else None

    def _commit(self, plan: Plan, digest: str, out: Output, observation: Observation) -> Step:
        records = self.context.round_store.records(observation.listing, plan.revision)
        state = progress(plan, digest, fully_uploaded(records))
        state = self._lost_digests.added_to(plan, state)
        if not state.complete:
            return self._recover_digests(plan, state, observation)
        if observation.calls.running and self._response_polls < RESPONSE_POLLS:
            self._response_polls += 1
            return Step(RoundPhase.ENDING, delay=self.context.timing.ask_again)
        attempts = all_calls(self.context, observation, plan)
        now = self.context.clock()
        others = [key for key in plan.uploads if key != plan.output_key]
        written = dict(zip(others, read_each(self.context.output.stat, others), strict=True))
        written[plan.output_key] = out.info
        # Copy first, so that the folder is complete when the manifest appears.
        config, warnings = copy_config(self.context.output, self.context.spec, plan.layout.tensors)
        commit = Commit(
            attempts, written, config, now, warnings, self.context.describe_secure(plan)
        )
        body = manifest(plan, state, commit, self.context.price)
        self.context.output.put(self.context.keys.manifest, body)
        self._written_manifest = Manifest(json.loads(body))
        counts = Revision(plan, digest, state).counts
        return Step(RoundPhase.ENDING, plan=plan, counts=counts, committed=out.info)

    def _recover_digests(self, plan: Plan, state: Progress, observation: Observation) -> Step:
        if self._missing_record_polls < MISSING_RECORD_POLLS:
            # The listing may predate the output, and another process may have finished since. The
            # next reconciliation applies rule 0 first.
            self._missing_record_polls += 1
            return Step(RoundPhase.ENDING, delay=self.context.timing.ask_again)
        try:
            self._lost_digests.read_more(plan, state)
        except RoundFailed as error:
            return fail(self.context, observation, error)
        return Step(RoundPhase.ENDING)

    def _handle_occupied(self, out: Output, observation: Observation) -> Step:
        """Handle an output that no stored plan of this round produced."""
        context = self.context
        # The manifest is written after the output, so read it after the output.
        committed = context.round_store.manifest()
        writer = "another process"
        why = None
        if committed is None:
            if damage := manifest_damage(context.output, context.keys.output):
                why = f"{context.output.name}/{context.keys.output} already exists, but {damage}"
        elif commits(committed, out):
            writer = f"round {committed.round}"
            if committed.spec_digest == context.spec.digest():
                why = stale_result_message(context, committed, writer)
                if why is None:
                    if self._must_stop(observation.calls):
                        return self._request_stop()
                    self._clean_up()
                    message = (
                        f"{writer} already committed the same spec, and no update is new or "
                        "changed since"
                    )
                    return self._finish(True, Reason.ALREADY_COMMITTED, message, committed)
        again = context.output.stat(context.keys.output)
        if again is None or again.etag != out.info.etag:
            return Step(RoundPhase.ENDING)
        why = why or output_exists_message(context, writer)
        return fail(context, observation, RoundFailed(Reason.OUTPUT_EXISTS, why))

    # Rules 4 and 5: reduce and collect

    def _resume(self, observation: Observation) -> Step:
        context = self.context
        number = observation.listing.planned[-1]
        stored = context.round_store.plan(number)
        if stored is None:
            return Step(RoundPhase.REDUCING)  # removed since it was listed
        plan, digest = stored
        if not self._knows_updates_region:
            discover_updates_region(context, plan)
            self._knows_updates_region = True
        if observation.calls.digest != digest:  # of an earlier revision, keep only the attempts
            observation = replace(observation, calls=Calls(attempts=observation.calls.attempts))
        records = context.round_store.records(observation.listing, number)
        decided = context.round_store.outcome(observation.listing, number)
        if decided is not None and decided.verdict is Verdict.COMPLETE:
            records = fully_uploaded(records)
        revision = Revision(plan, digest, progress(plan, digest, records))
        if decided is not None and decided.verdict is Verdict.NEXT:
            for key, upload in plan.uploads.items():
                context.output.abort_upload(key, upload)
            return revise(context, observation, plan, decided.drop, decided.measured)
        if held := self._platform_hold.wait(observation, revision):
            return held
        if decided is None:
            return reduce(context, observation, revision)
        may_wait = self._options.awaits_store and self._terminal_failure(observation.intent) is None
        return self._completing.complete(observation, revision, may_wait=may_wait)

    def _collect(self, observation: Observation) -> Step:
        context = self.context
        begun = context.clock()
        try:
            base = read_base_inputs(context.output, context.spec, self._base_inputs)
            self._base_inputs = base
            if self._collected is None:
                # Fail before clients train for nothing. Files deleted later are skipped, since the
                # model is complete without them.
                config_files(context.output, context.spec)
                if base is not None:
                    check_patch(context.spec, base.layout, base.plan, context.tuning)
        except RoundFailed as error:
            return fail(context, observation, error, collected=self._collected)
        self._listed_members = members = self._current_members()
        if self._timer.was_absent:
            self._timer.take_over(begun, lambda: len(self._list_updates().accepted))
        if self._exchange is not None and base is not None:
            deadline = self._timer.until if self._options.wait else begun
            renew = None
            if self._options.awaits_silent():
                renew = partial(self._renew_for_keys, self._exchange)
            poll = Poll(
                base.layout, members or (), begun, deadline, lambda: self.has_new_members, renew
            )
            return self._exchange_masks(self._exchange, poll, observation)
        return self._close_or_wait(_ListedUpdates(self._list_updates(), begun), observation)

    def _close_or_wait(self, listed: _ListedUpdates, observation: Observation) -> Step:
        context = self.context
        collected = listed.collected
        begun = listed.begun
        until = self._timer.until
        self._collected = collected
        limits = context.spec.updates
        accepted = len(collected.accepted)
        # Use the time before the listing: a listing that started before the deadline may have
        # missed an update that arrived in time.
        left = until - begun if self._options.wait else 0.0
        awaited = self._replacements.awaited(collected) if left > 0 else []
        max_count = None if awaited else closing_count(context.spec, collected)
        match quorum(accepted, limits.min_count, max_count, left):
            case Quorum.WAIT:
                return self._wait(listed, awaited)
            case Quorum.FAILED:
                return self._miss_quorum(listed, observation)
            case Quorum.START if self.has_new_members:
                # A listing can be slow, and a member that was removed meanwhile must not count.
                return waiting_step(limits, collected, awaited, until, 0.0)
            case Quorum.START:
                self._options.check_store(context.output, context.keys.folder)
                return self._plan(collected, observation)

    def _wait(self, listed: _ListedUpdates, awaited: list[str]) -> Step:
        collected = listed.collected
        until = self._timer.until
        started = min(self.started, self._timer.started)
        self._peeks.follow(collected, awaited, started=started, begun=listed.begun)
        self.peek_delay = self._peeks.peek_delay
        delay = self._waiting_delay(collected, listed.begun, until)
        step = waiting_step(self.context.spec.updates, collected, awaited, until, delay)
        return self._with_silence(step, self._silence(collected))

    def _miss_quorum(self, listed: _ListedUpdates, observation: Observation) -> Step:
        """Ask for a larger sample, or else wait for silent sites, or else fail."""
        context = self.context
        spec = context.spec
        collected = listed.collected
        failure = quorum_failure(spec, collected)
        silence = self._silence(collected)
        may_widen = spec.has_reserve and (silence is not None or not spec.widenings)
        if may_widen and failure.reason is Reason.QUORUM_NOT_MET:
            until = self._timer.until
            step = waiting_step(spec.updates, collected, [], until, context.timing.longest)
            return replace(step, blocker=Blocker(Reason.AWAITING_SAMPLE, failure.message))
        if silence is not None and self._timer.renew(silence):
            return self._wait(listed, self._replacements.awaited(collected))
        return fail(context, observation, failure, collected=collected)

    def _silence(self, collected: Collected) -> Silence | None:
        if not self._options.awaits_silent():
            return None
        return find_silence(self.context.spec.updates, collected)

    def _with_silence(self, step: Step, silence: Silence | None) -> Step:
        """Report the silent sites, once they have made the round miss a deadline."""
        # A sample's first growth is routine, but only silence makes it grow again.
        is_overdue = self._timer.renewals > 0 or self.context.spec.widenings > 1
        if silence is None or not is_overdue:
            return step
        return replace(step, blocker=silence.blocker(step.message, self._timer.limited_renewals))

    def _secure_silence(self, exchange: SecureCollection) -> Silence | None:
        return secure_silence(self.context.spec, self._listed_members or (), exchange.silence)

    def _renew_for_keys(self, exchange: SecureCollection) -> float:
        """Return the new deadline, or the old one, which ends the phase, after the last renewal."""
        if (silence := self._secure_silence(exchange)) is not None:
            self._timer.renew(silence)
        return self._timer.until

    def _waiting_delay(self, collected: Collected, begun: float, until: float) -> float:
        timing = self.context.timing
        now = self.context.clock()
        left = max(0.0, until - now)
        if timing.expects_updates:  # its peeks watch the updates, and its series the rest
            return min(timing.recheck, left)
        return self._cadence.after(listing_state(collected), now - begun, left)

    def _exchange_masks(
        self, exchange: SecureCollection, poll: Poll, observation: Observation
    ) -> Step:
        context = self.context
        if self._collected is None:  # the first published object needs a conditional PUT too
            self._options.check_store(context.output, context.keys.folder)
        listing = context.updates.list(context.spec.updates.prefix, context.tuning.max_listed)
        try:
            result = exchange.advance({info.key: info for info in listing}, poll)
        except RoundFailed as error:
            return fail(context, observation, error, collected=exchange.collected)
        self._collected = exchange.collected
        if isinstance(result, Step):
            self.peek_delay = exchange.peek_delay if result.delay else inf
            return self._with_silence(result, self._secure_silence(exchange))
        assert self._collected is not None
        return self._plan(self._collected, observation, result)

    def _plan(
        self, collected: Collected, observation: Observation, secure: SecurePlan | None = None
    ) -> Step:
        context = self.context
        base = self._base_inputs.plan if self._base_inputs else None
        try:
            key = occupied_key(context.output, context.keys)
            if key is not None:
                raise state_exists(context, key)
            plan = propose(context.spec, context.uid, collected, context.tuning, base, secure)
        except RoundFailed as error:
            return fail(context, observation, error, collected=collected)
        return put_plan(context, plan)
