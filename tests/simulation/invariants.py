"""What must hold after every write, after every step, and at the end.

No transaction spans two objects, so a step is judged by what the store held when it began.
"""

from dataclasses import dataclass

from simulation.ledger import model_key, round_of
from simulation.oracle import wrong_models
from simulation.scheduler import require

from gradsharding.api.pointer import SeriesState
from gradsharding.reason import Reason

RIVAL_SECONDS = 140
"""A minute to notice another runner's round, its longest deadline, and a minute of silence."""


@dataclass(frozen=True)
class Outset:
    """The store at the beginning of a step."""

    move: int
    dropped: frozenset
    missing: frozenset
    counted: list

    @staticmethod
    def of(world):
        ledger = world.ledger
        missing = frozenset(number for number in ledger.models if not ledger.has_model(number))
        return Outset(world.scheduler.moves, ledger.dropped, missing, ledger.counted)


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
    if old is not None:
        _check_direction(world, runner, old, new)


def _check_direction(world, runner, old, new):
    series = runner.session.series
    is_shortened = series.last_round < old.round
    if new.round < old.round:
        has_skipped = any(spec.get("onRoundFailure") == "Skip" for spec in world.ledger.specs)
        stops_skipping = has_skipped and series.on_round_failure != "Skip"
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
    if member in runner.members:
        require(new.get("revoked") != "removed", f"the member {member} is revoked")
        _check_role(runner, new)
    else:
        require("revoked" in new, f"the removed member {member} gets new URLs")


def _check_role(runner, document):
    evaluators = runner.session.series.evaluators
    member = document["member"]
    if not evaluators or not document.get("urls"):
        return
    forbidden = "/updates/" if member in evaluators else ".evaluations/"
    for write in document["urls"]["updates"]:
        require(forbidden not in write["key"], f"{member} may write {write['key']}")
    for model in document.get("backlog", ()):
        number = round_of(model["key"])
        require(number not in runner.outset.dropped, f"{member} must score dropped model {number}")


def check_deletion(world, runner, key):
    """Check an object that a runner is about to delete."""
    ledger = world.ledger
    number = round_of(key)
    if number is None or key not in ledger.objects or ".round/" in key:
        return
    if "/state/" in key and number not in ledger.manifests:
        return  # a failed round removes its own outputs
    message = f"retention deletes {key}"
    series = runner.session.series
    require(series.retention is not None, f"{message} although it is off")
    require(number > 0 and not key.endswith(".manifest.json"), message)
    newer = [other for other in set(ledger.manifests) - runner.outset.dropped if other > number]
    require(len(newer) >= series.retention.rounds, f"{message} of a recent round")
    if key != model_key(number) or runner.outset.dropped != ledger.dropped:
        return
    offered = [model.key for model in (world.pointer.model, world.pointer.best) if model]
    require(key not in offered, f"{message}, which the pointer offers")
    if series.evaluators and number not in ledger.dropped:
        require(not ledger.awaits_scores(number), f"{message}, which awaits an evaluator")
    require(number != _undisputed_best(world, series), f"{message}, the best model that remains")


def _undisputed_best(world, series):
    """Return the remaining model with the lowest loss, if the same sites have scored every model."""
    ledger = world.ledger
    if series.best_metric != "loss" or series.evaluation or ledger.deleted_by_user:
        return None
    reporters = set()
    for number in ledger.manifests:
        punctual = [one.site for one in ledger.participants(number) if one.round == number]
        reporters.add(frozenset(punctual))
    if len(reporters) != 1:
        return None
    best = min(filter(ledger.has_model, [0, *ledger.counted]), key=world.losses.__getitem__)
    is_scored = any(best < number <= series.last_round for number in ledger.counted)
    return best if is_scored else None


def check_step(world, runner):
    """Check the result of a step during which nobody else moved."""
    pointer = world.pointer
    position = runner.position
    if runner.outset.move != world.scheduler.moves or pointer is None:
        return
    if runner.is_overtaken and world.scheduler.now < world.pointer_written + RIVAL_SECONDS:
        return
    # Retention by a second runner is noticed only with the next round.
    awaits_sites = position.reason in (Reason.COLLECTING, Reason.EVALUATING)
    if awaits_sites and position.summary and len(world.runners) == 1:
        _check_best_remains(world.ledger, position.summary.best)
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
            has_retries_left = status.tries <= world.spec.get("retries", 0)
            require(status.number in ledger.dropped or not has_retries_left, f"too soon, {message}")
        case Reason.SUSPENDED:
            require(world.series.suspend, message)
        case Reason.MODEL_MISSING:
            require(not ledger.has_model(newest), message)
        case Reason.MEMBERS_EXPIRED:
            require(status.expired and world.has_expired, message)
        case Reason.OUTPUT_EXISTS:
            require(any(f"/{key}" in message for key in _obstacles(world, newest)), message)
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
    has_patience = "patience" in world.spec.get("best", {})
    require(has_patience or pointer.round == world.spec["rounds"], "the series finished early")
    if (best := world.status.summary.best) is not None:
        number = round_of(best.model)
        _check_best_remains(ledger, best)
        expected = _undisputed_best(world, world.series)
        require(expected in (None, number), f"the best model is {expected}, not {number}")
