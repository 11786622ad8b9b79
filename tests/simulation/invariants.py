"""What must hold after every write, after every step, and at the end.

No transaction spans two objects, so a step is judged by what the store held when it began.
"""

from dataclasses import dataclass

from simulation import best_model
from simulation.best_model import is_behind, possible_rankings
from simulation.features import evaluator_names, member_names, trainer_names
from simulation.ledger import model_key, round_of
from simulation.oracle import wrong_models
from simulation.scheduler import require

from gradsharding.api.pointer import SeriesState
from gradsharding.errors.reason import Reason

RIVAL_SECONDS = 140
"""A minute to notice another runner's round, its longest deadline, and a minute of silence."""


@dataclass(frozen=True)
class Outset:
    """The store at the beginning of a step."""

    move: int
    dropped: frozenset
    missing: frozenset
    counted: list
    frozen: frozenset
    standing: object
    deleted_at_edit: int
    """The number of deleted models when the runner started, or adopted its latest edit."""

    @staticmethod
    def of(world, runner):
        ledger = world.ledger
        missing = frozenset(number for number in ledger.models if not ledger.has_model(number))
        return Outset(
            world.scheduler.moves,
            ledger.dropped,
            missing,
            ledger.counted,
            frozenset(ledger.frozen),
            runner.session._standing,  # the public one is a copy if an edit has warnings
            runner.deleted_at_edit,
        )


def _rankings(world, runner):
    """Return the possible rankings, or None if a discard has overtaken the runner's step."""
    if runner.outset.dropped != world.ledger.dropped:
        return None
    return possible_rankings(world.ledger, runner.adopted, runner.outset)


def check_write(world, runner, key):
    """Check the decision to start a round, or to finish early."""
    ledger = world.ledger
    number = round_of(key)
    if runner is None or key not in ledger.objects:
        return
    spec = runner.adopted
    if "secureAggregation" in spec:
        require(not ledger.discarded, f"the secure rounds {ledger.discarded} are discarded")
    if key == f"{model_key(number)}.series.json":
        is_first_start = number not in ledger.recorded
        ledger.recorded.add(number)
        if is_first_start and (rankings := _rankings(world, runner)):
            best_model.check_patience_remains(rankings, ledger, spec, runner.outset, number)
    elif key == f"{model_key(number)}.round/patience.json":
        world.scheduler.count("patience ran out")
        ledger.early_stops.append(spec.get("best"))
        if rankings := _rankings(world, runner):
            best_model.check_early_stop(rankings, spec)


def check_pointer(world, runner, old, new):
    outset = runner.outset
    read = runner.session.pointer.stored
    require(read in (None, old), "a runner overwrites a pointer that it has not read")
    # Sites rest while the pointer says Aggregating, so it may keep a model that it already names.
    is_resting = old is not None and new.state is SeriesState.AGGREGATING
    kept = (old.model, old.best) if is_resting else ()
    for model in (new.model, new.best):
        if model is not None and model not in kept:
            number = round_of(model.key)
            require(number not in outset.dropped, f"the pointer offers discarded model {number}")
            require(number not in outset.missing, f"the pointer offers missing model {number}")
    if new.state is SeriesState.COLLECTING:
        require(new.round not in outset.dropped, f"the pointer opens dropped round {new.round}")
        require(new.round not in outset.counted, f"the pointer reopens round {new.round}")
        world.samples.check_adopted(new.round, new.sample)
    if new.state is SeriesState.FINISHED and (old is None or old.state is not new.state):
        _check_success(world.ledger, runner, new)
    # Only members are offered the best model.
    is_refused = is_resting and new.round > runner.adopted["rounds"] and new.best == old.best
    if "members" in runner.adopted and not is_refused and (rankings := _rankings(world, runner)):
        best_model.check_offered(rankings, world.ledger, new.best)
    world.evaluations.check_pointer(runner, new, round_of(new.model.key))
    if old is not None:
        _check_direction(world, runner, old, new)


def _check_success(ledger, runner, new):
    """Check a pointer that tells the sites that the series has succeeded."""
    # The step itself may have recorded a discard.
    newest = max(set(runner.outset.counted) - ledger.dropped, default=0)
    require(newest <= new.round, f"the series finishes at round {new.round}, before model {newest}")
    last_used = max([round_of(new.model.key), *ledger.dropped])
    is_early = new.round < runner.adopted["rounds"]
    require(is_early or new.round - last_used < 3, "the series finishes with three failed rounds")


def _check_direction(world, runner, old, new):
    series = runner.session.series
    is_shortened = series.last_round < old.round
    if new.round < old.round:
        has_skipped = any(spec.get("onRoundFailure") == "Skip" for spec in world.ledger.specs)
        has_no_success = not any(new.round <= number for number in runner.outset.counted)
        stops_skipping = has_skipped and has_no_success and series.on_round_failure != "Skip"
        message = f"the pointer moves back from round {old.round} to {new.round}"
        require(is_shortened or stops_skipping, message)
        # Operators share their spec, and a runner is not behind a round that it has run too.
        is_current = world.mode == "operator" or old.round in runner.known_rounds
        require(is_current or not runner.is_overtaken, f"{message}, over another runner's")
    previous = round_of(old.model.key)
    if round_of(new.model.key) < previous:
        is_wanted = is_shortened or previous in world.ledger.dropped
        require(is_wanted, f"the pointer withdraws model {previous}")


def check_access(runner, old, new):
    """Check an access document that a runner has written, given the members of its latest step."""
    member = new["member"]
    require(old is None or "revoked" not in old, f"the revocation of {member} is overwritten")
    if member in member_names(runner.adopted):
        require(new.get("revoked") != "removed", f"the member {member} is revoked")
        _check_role(runner, new)
    else:
        require("revoked" in new, f"the removed member {member} gets new URLs")


def _check_role(runner, document):
    evaluators = evaluator_names(runner.adopted)
    member = document["member"]
    require(member in evaluators or not document.get("backlog"), f"{member} has a backlog")
    if not evaluators or not document.get("urls"):
        return  # without evaluators, every member both trains and scores
    forbidden = "/updates/" if member in evaluators else ".evaluations/"
    for write in document["urls"]["updates"]:
        require(forbidden not in write["key"], f"{member} may write {write['key']}")
    for model in document.get("backlog", ()):
        number = round_of(model["key"])
        require(number not in runner.outset.dropped, f"{member} must score dropped model {number}")


def check_step(world, runner):
    """Check the result of a step."""
    pointer = world.pointer
    position = runner.position
    if position.progress is not None:
        world.lineage.check_progress(position.progress)
    # A step that only waits for a round's status shows the standing of an earlier one.
    has_maintained = runner.session._standing is not runner.outset.standing
    is_renewed = position.standing is not None and has_maintained
    # So does one whose requests failed, with a warning.
    if is_renewed and not is_behind(position.standing) and (rankings := _rankings(world, runner)):
        best = position.standing.best
        # A runner that doubts its summary names no best model until it has replayed the history.
        # Other housekeeping, such as a backlog of deletions, is no excuse.
        if best is not None or not runner.session._maintenance._is_replaying:
            best_model.check_best(rankings, best)
    # The other rules describe the store, which someone else may have changed during the step.
    if runner.outset.move != world.scheduler.moves or pointer is None:
        return
    # A runner leaves the pointer to a rival until it can presume that one dead.
    if runner.is_overtaken and world.scheduler.now < world.pointer_written + RIVAL_SECONDS:
        return
    # Retention by a second runner is noticed only with the next round.
    awaits_sites = position.reason in (Reason.COLLECTING, Reason.EVALUATING)
    if awaits_sites and position.standing and len(world.runners) == 1:
        _check_best_remains(world.ledger, position.standing.best)
    is_held = position.reason in (Reason.SUSPENDED, Reason.MODEL_MISSING)
    if is_held and position.number is not None:
        message = f"the pointer is {pointer.state} during the hold {position.reason}"
        require(pointer.state is not SeriesState.COLLECTING, message)
        is_discarded = round_of(pointer.model.key) in world.ledger.dropped
        require(not (pointer.has_ended and is_discarded), f"{message}, with a discarded model")


def _check_best_remains(ledger, best):
    if best is None:
        return
    number = round_of(best.model)
    require(number not in ledger.dropped, f"the best model {number} is discarded")
    is_pruned = not ledger.has_model(number) and number not in ledger.deleted_by_user
    require(not is_pruned, f"the best model {number} is pruned")


def check_models(world):
    for message in wrong_models(world.ledger):
        require(False, message)


def check_end(world):
    """Check that the series has ended, or waits for something that is really missing."""
    ledger = world.ledger
    status = world.status
    check_models(world)
    world.lost_rounds.check_end()
    for number in world.spec.get("discardedRounds", ()):
        require(number not in ledger.counted, f"the discard of round {number} is ignored")
    newest = max(number for number in [0, *ledger.counted] if number <= world.spec["rounds"])
    message = f"the series rests with {status.reason}: {status.message}"
    match status.reason:
        case Reason.FINISHED:
            _check_finished(world, newest)
        case Reason.ROUND_FAILED:
            require(world.pointer.state is SeriesState.FAILED, f"sites are not told that {message}")
            require(status.number not in ledger.counted, message)
            # A dropped round is not retried: the series has failed because no round remains.
            has_retries_left = status.tries <= world.spec.get("retries", 0)
            require(status.number in ledger.dropped or not has_retries_left, f"too soon, {message}")
        case Reason.NO_SCORES:
            require(not world.spec["rounds"] and not ledger.evaluations(0)["sites"], message)
        case Reason.SUSPENDED:
            require(world.series.suspend, message)
        case Reason.MODEL_MISSING:
            require(not ledger.has_model(newest), message)
        case Reason.MEMBERS_EXPIRED:
            require(status.expired and world.has_expired, message)
            able = set(trainer_names(world.spec)) - set(status.expired)
            require(len(able) < ledger.min_count, f"although {sorted(able)} are ready, {message}")
        case Reason.OUTPUT_EXISTS:
            require(any(f"/{key}" in message for key in _obstacles(world, newest)), message)
        case Reason.INVALID_SPEC:
            require(max(ledger.recorded - ledger.dropped) > world.spec["rounds"], message)
        case _:
            require(False, message)


def _obstacles(world, newest):
    """Yield the keys and prefixes that only the user may delete."""
    for training in world.ledger.trainings:
        if training.base < newest < training.round:
            yield f"{training.round}/updates/"
    yield from world.lost_outputs & world.ledger.objects.keys()


def _check_finished(world, newest):
    ledger = world.ledger
    pointer = world.pointer
    require(pointer.state is SeriesState.FINISHED, f"a finished series says {pointer.state}")
    require(pointer.model.key == model_key(newest), f"the final model is not model {newest}")
    spec = world.spec
    is_early = pointer.round != spec["rounds"]
    require(not is_early or spec.get("best") in ledger.early_stops, "the series finished early")
    if "evaluation" in spec:
        require(newest in ledger.frozen, "the final model's evaluations are not frozen")
        pending = [number for number in [0, *ledger.counted] if ledger.awaits_scores(number)]
        require(min(pending, default=newest) >= newest, f"the models {pending} await scores")
    rankings = possible_rankings(ledger, spec, Outset.of(world, world.runners["main"]))
    best = world.status.standing.best
    _check_best_remains(ledger, best)
    best_model.check_best(rankings, best)
    if "members" in spec:
        best_model.check_offered(rankings, ledger, pointer.best)
    best_model.check_warnings(rankings, ledger, spec, world.status.standing)
    world.retention.check_end(rankings)
