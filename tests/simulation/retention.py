"""Check what retention deletes, and what it leaves in the end. Uses no product code."""

import math
import re

from simulation.best_model import is_behind, possible_rankings
from simulation.evaluations import SCORES
from simulation.features import evaluator_names
from simulation.ledger import OUTPUT, POINTER, model_key, round_of
from simulation.ranking import evaluated_score
from simulation.scheduler import require

from gradsharding._shared.documents.status_notice import STATUS_SUFFIX

UPDATE = re.compile(r"\d+/updates/(\w+\.safetensors|\.secure/.+)")


class Retention:
    def __init__(self, world):
        self._world = world
        self._ledger = world.ledger
        self._once_best = set()
        """The models that were the best when their round was pruned."""
        self._once_kept = set()
        """The models that may have been kept then, or when the best ones were recorded."""

    def record_write(self, runner, key):
        number = round_of(key)
        if runner is not None and key.endswith(".best.series.json"):
            rankings = possible_rankings(self._ledger, runner.adopted, runner.outset)
            self._once_kept |= _tolerated(rankings)
        if runner is None or key != f"{model_key(number)}.round/pruned.json":
            return
        rankings = possible_rankings(self._ledger, runner.adopted, runner.outset)
        if all(ranking.best and ranking.best.model == number for ranking in rankings):
            self._once_best.add(number)
        if number in _tolerated(rankings) | self._world.offered_as_best:
            self._once_kept.add(number)

    def check_deletion(self, runner, key):
        """Check an object that a runner is about to delete."""
        ledger = self._ledger
        if key not in ledger.objects or self._is_working_object(key):
            return
        message = f"retention deletes {key}"
        spec = runner.adopted
        require("retention" in spec, f"{message} although it is off")
        number = self._expires_with(key)
        require(number is not None, f"{message}, which never expires")
        is_old = _is_old(number, set(ledger.manifests) - runner.outset.dropped, spec, key)
        require(is_old, f"{message} of a recent round")
        if _is_sites_object(key) and "updates" in spec["retention"]:
            return  # no score depends on an update
        # Discarding changes the ranking, and the runner cannot know of it before its next step.
        if runner.outset.dropped != ledger.dropped:
            return
        if "evaluation" in spec and number not in ledger.dropped:
            require(not ledger.awaits_scores(number), f"{message}, which awaits its evaluations")
        if key == model_key(number):
            self._check_model_deletion(runner, number, message)

    def _is_working_object(self, key):
        """Rounds and invitations clean up after themselves. That includes uncommitted outputs."""
        if "state/" in key or key.endswith(".patch"):
            return round_of(key) not in self._ledger.manifests
        return ".round/" in key or ".views/" in key or key.startswith(f"{POINTER}.access/")

    def _expires_with(self, key):
        """Return the round that has to expire before an object is deleted, or None."""
        if scores := SCORES.fullmatch(key):
            return max(1, int(scores[1]))  # the initial model has no round of its own
        if _is_sites_object(key):
            return round_of(key) + self._ledger.max_staleness
        return round_of(key) if OUTPUT.fullmatch(key) else None

    def _check_model_deletion(self, runner, number, message):
        pointer = self._world.pointer
        offered = [round_of(model.key) for model in (pointer.model, pointer.best) if model]
        require(number not in offered, f"{message}, which the pointer offers")
        rankings = possible_rankings(self._ledger, runner.adopted, runner.outset)
        is_needed = all(number in ranking.kept for ranking in rankings)
        require(not is_needed, f"{message}, which no other model has beaten")
        is_unlucky = self._has_lost_only_to_fewer_examples(number, runner.adopted)
        require(
            not is_unlucky, f"{message}, although no model did as well on about as many examples"
        )
        if evaluator_names(runner.adopted):
            is_unscored = number in self._latest_unscored(runner.adopted)
            require(not is_unscored, f"{message}, which is one of the latest unscored models")
        if all(ranking.best is None for ranking in rankings):
            require("best" not in runner.adopted, f"{message} before any model is ranked")
            require(number not in self._once_best, f"{message}, a best model without a successor")

    def _latest_unscored(self, spec):
        """Return the last ``retention.rounds`` expired models whose evaluations have no score."""
        ledger = self._ledger
        if "best" not in spec or "evaluation" not in spec or "rounds" not in spec["retention"]:
            return set()
        unscored = [
            number
            for number in sorted(set(ledger.frozen) & set(ledger.counted))
            if not ledger.records[number]["sites"]
            and _is_old(number, ledger.counted, spec, model_key(number))
        ]
        return set(unscored[-spec["retention"]["rounds"] :])

    def _has_lost_only_to_fewer_examples(self, number, spec):
        """Judge a single evaluator's scores by their values alone, without the ranking's rules."""
        ledger = self._ledger
        if "best" not in spec or "evaluation" not in spec or number in ledger.dropped:
            return False
        records = {other: ledger.records[other] for other in ledger.frozen}
        rows = [row for record in records.values() for row in record["sites"].values()]
        scores = {
            other: evaluated_score(other, record, spec["best"]["metric"])
            for other, record in records.items()
            if record["sites"]
        }
        scorers = {site for score in scores.values() for site in score.sites}
        if number not in scores or len(scorers) > 1 or not all(row["num_examples"] for row in rows):
            return False
        own = scores.pop(number)
        sign = -1 if spec["best"].get("mode") == "Max" else 1
        as_good = [score for score in scores.values() if sign * score.mean() <= sign * own.mean()]
        # Test sets within 10% of each other are equally good evidence.
        return all(11 * score.weight() < 10 * own.weight() for score in as_good)

    def check_end(self, rankings):
        """Check that a finished series has freed all that has expired."""
        world = self._world
        ledger = self._ledger
        spec = world.spec
        if "retention" not in spec or not ledger.has_model(round_of(world.pointer.model.key)):
            return
        if is_behind(world.status.standing):
            return  # a finished series does not retry a failed deletion, and says so
        specs = ledger.specs
        spared = self._spared(rankings) | self._latest_unscored(spec)
        for key, stored in ledger.objects.items():
            number = self._expires_with(key)
            if number is None or not _is_old(number, ledger.counted, spec, key):
                continue
            # A site may upload after the runner's last step.
            is_late = stored.last_modified.timestamp() >= world.pointer_written - 1
            # Retention deletes only the outputs that a manifest names.
            is_unnamed = OUTPUT.fullmatch(key) and not ledger.has_manifest(number)
            # A series without ``spec.evaluation`` does not spend requests on listing scores.
            is_unlisted = SCORES.fullmatch(key) and any("evaluation" not in old for old in specs)
            is_spared = key == model_key(number) and number in spared
            is_notice = key.endswith(STATUS_SUFFIX)  # that of an absent member stays
            is_excused = is_late or is_unnamed or is_unlisted or is_spared or is_notice
            require(is_excused, f"retention leaves {key} behind")

    def _spared(self, rankings):
        if any(ranking.best is None for ranking in rankings):
            return set(self._ledger.models) if "best" in self._world.spec else self._once_kept
        return _tolerated(rankings) | self._with_ignored_scores(self._once_kept)

    def _with_ignored_scores(self, numbers):
        if "evaluation" in self._world.spec:
            return set()
        objects = self._ledger.objects
        return {number for number in numbers if f"{POINTER}.evaluations/{number}.json" in objects}


def _is_sites_object(key):
    return UPDATE.fullmatch(key) or key.endswith(STATUS_SUFFIX)


def _is_old(number, counted, spec, key):
    newer = [other for other in counted if number < other <= spec["rounds"]]
    kept = spec["retention"].get("rounds", math.inf)
    if _is_sites_object(key):
        kept = spec["retention"].get("updates", kept)
    return len(newer) >= kept


def _tolerated(rankings):
    return {model for ranking in rankings for model in ranking.kept}
