"""State shared by the reconciliation rules, and the functions that record their decisions."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

from gradsharding._coordinator.planning.inputs.participant import ExcludedUpdate
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.rounds.options import Price
from gradsharding._coordinator.rounds.reading.collected import Collected
from gradsharding._coordinator.rounds.rules.manifest import (
    failed_manifest,
    no_participation,
    participation_of,
)
from gradsharding._coordinator.rounds.secure.phase_status import secure_field
from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding._coordinator.rounds.state.outcome import Attempt, Decision, Verdict, all_attempts
from gradsharding._coordinator.rounds.state.progress import Progress, numbered
from gradsharding._coordinator.rounds.state.round_store import Listing, RoundStore
from gradsharding._coordinator.rounds.state.step import Calls, Counts, Intent, RoundPhase, Step
from gradsharding._coordinator.rounds.state.timing import Timing
from gradsharding._shared.store import Bucket
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding.errors.reason.rejection_code import RejectionCode, rejection_code


@dataclass(frozen=True, slots=True)
class Context:
    """The parts of a round that are the same in every reconciliation."""

    spec: RoundSpec
    uid: str
    updates: Bucket
    output: Bucket
    keys: Keys
    round_store: RoundStore
    clock: Callable[[], float]
    """Unix seconds, for what is stored or compared with a stored time."""
    monotonic: Callable[[], float]
    """The clock of all other timers."""
    tuning: Tuning
    timing: Timing
    price: Price
    absent: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """A live view of who missed each phase of secure aggregation."""

    @property
    def exclude(self) -> bool:
        """Whether invalid updates are excluded instead of failing the round."""
        # Without one of the survivors, the masks of a secure round would not cancel.
        return self.spec.aggregation.invalid_update_policy == "Exclude" and not self.spec.secure

    def describe_secure(self, plan: Plan | None) -> dict[str, Any]:
        """Return the ``secure`` field of the manifest or Failed outcome, if the round has one."""
        absent = plan.secure.absent if plan and plan.secure else self.absent
        return secure_field(self.spec.secure, absent)


@dataclass(frozen=True, slots=True)
class Observation:
    """The inputs of one reconciliation: listing, current decision, invocations and intent."""

    listing: Listing
    decided: Decision | None
    calls: Calls
    intent: Intent


@dataclass(frozen=True, slots=True)
class Revision:
    """The current plan, its digest, and the progress shown by its records."""

    plan: Plan
    digest: str
    state: Progress

    @property
    def counts(self) -> Counts:
        """The counts shown in status and progress output."""
        accepted = len(self.plan.participants) + len(self.plan.excluded) + len(self.plan.surplus)
        codes = [rejection_code(update.reason) for update in self.plan.rejected]
        rejected = len(codes) - codes.count(RejectionCode.SAT_OUT)
        return Counts(
            found=accepted + rejected,
            accepted=accepted,
            rejected=rejected,
            ignored=sum(self.plan.ignored.values()),
            excluded=len(self.plan.excluded),
            participants=len(self.plan.participants),
            shards=self.state.shards,
            shards_reported=self.state.shards_reported,
            parts_reported=len(self.state.reported),
        )


def state_exists(context: Context, key: str) -> RoundFailed:
    """Build the failure for a state, patch or model-file key that holds another writer's object."""
    where = f"{context.spec.output.bucket}/{key}"
    field = (
        "key" if context.keys.is_split or key == context.spec.output.patch_key else "statePrefix"
    )
    return RoundFailed(
        Reason.OUTPUT_EXISTS,
        f"{where} already exists: delete it, or choose a different spec.output.{field}",
    )


def all_calls(context: Context, observation: Observation, plan: Plan) -> tuple[Attempt, ...]:
    """Merge the round's attempts from stored outcomes, this process and this plan's records."""
    round_store = context.round_store
    listing = observation.listing
    decisions = [round_store.outcome(listing, revision) for revision in listing.revisions]
    stored = [attempt for decision in decisions if decision for attempt in decision.attempts]
    records = round_store.records(listing, plan.revision)
    results = [numbered(plan, record) for record in records]
    return all_attempts([*stored, *observation.calls.attempts], results)


def price_with_wakes(
    context: Context, observation: Observation, *, shares_view: bool = False
) -> Price:
    """Return the round's pricing, with the wakes and the shared view that no manifest lists."""
    unlisted = {"wakes": observation.calls.wakes, "shares_view": shares_view}
    return lambda document: context.price({**document, **unlisted})


def fail(
    context: Context,
    observation: Observation,
    why: RoundFailed,
    drop: Sequence[ExcludedUpdate] = (),
    collected: Collected | None = None,
) -> Step:
    """Propose a Failed outcome for the highest revision, or for the next if that one is decided."""
    listing = observation.listing
    if (
        not drop
        and observation.decided is not None
        and observation.decided.revision in listing.planned[-1:]
    ):
        drop = observation.decided.drop  # decided, but the plan without them is not stored yet
    revision = listing.top + 1 if observation.decided is not None else max(listing.top, 1)
    stored = context.round_store.plan(listing.planned[-1]) if listing.planned else None
    if stored is None:
        participation = no_participation(context.uid, context.spec.digest(), collected)
        attempts = observation.calls.attempts
    else:
        participation = participation_of(stored[0], drop)
        attempts = all_calls(context, observation, stored[0])
        memory_mib = context.spec.function.memory_mib
        price = price_with_wakes(context, observation)
        cost = price(failed_manifest(stored[0], participation, attempts, memory_mib))
        if cost:
            participation["cost"] = cost
    participation |= context.describe_secure(stored[0] if stored else None)
    decision = Decision(
        Verdict.FAILED, revision, tuple(drop), why.reason, str(why), attempts, context.clock()
    )
    context.round_store.decide(decision, participation)
    return Step(RoundPhase.ENDING)


def decide(
    context: Context,
    observation: Observation,
    verdict: Verdict,
    revision: Revision,
    drop: Sequence[ExcludedUpdate] = (),
    measured: tuple[float, ...] | None = None,
) -> Step:
    """Propose the revision's outcome. The next reconciliation reads the one that was stored."""
    attempts = all_attempts(observation.calls.attempts, revision.state.records)
    decision = Decision(
        verdict,
        revision.plan.revision,
        tuple(drop),
        attempts=attempts,
        decided=context.clock(),
        measured=measured,
    )
    context.round_store.decide(decision, {})
    return Step(RoundPhase.REDUCING, plan=revision.plan, counts=revision.counts)
