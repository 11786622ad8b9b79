"""Check which scores count for each model, and when they freeze. Uses no product code.

No transaction spans a listing and a record, so a record is judged by the scores that the store held
when its runner last listed them.
"""

import json
import re
from collections import defaultdict
from dataclasses import dataclass

from simulation.features import MAX_EXAMPLES, evaluator_names, scorer_names
from simulation.ledger import EVALUATIONS, model_key
from simulation.samples import within
from simulation.scheduler import require

RECORD = re.compile(rf"{EVALUATIONS}(\d+)\.json")
FOLDER = re.compile(rf"{EVALUATIONS}(\d+)/")
SCORES = re.compile(rf"{EVALUATIONS}(\d+)/(\w+)\.json")

POLL_SECONDS = 5.0
"""A runner may notice an outage this late."""


@dataclass
class Listing:
    """What the store held when a runner listed a model's scores.

    ``passed`` are the sites that had reported on this model or a later one.
    """

    time: float
    spec: dict
    scores: dict
    passed: set
    outage_seconds: float = 0.0
    outage_end: float = 0.0


class Evaluations:
    def __init__(self, ledger, scheduler):
        self._ledger = ledger
        self._scheduler = scheduler
        self._sent = defaultdict(dict)
        """Each site's latest scores, by model."""
        self._listings = defaultdict(dict)
        """By runner and model."""
        self._opened_in = {}
        """The beginning of the step that opened each record."""

    def record_request(self, runner, operation, key):
        if operation == "list" and (folder := FOLDER.fullmatch(key)):
            self._record_listing(runner, int(folder[1]))

    def record_write(self, runner, key):
        if key not in self._ledger.objects:
            return
        if scores := SCORES.fullmatch(key):
            number, site = int(scores[1]), scores[2]
            require((site, number) in self._ledger.scores, f"{site} sends {key} for another model")
            self._sent[number][site] = self._ledger.scores[site, number]
        elif record := RECORD.fullmatch(key):
            self._check_record(runner, int(record[1]), json.loads(self._ledger.objects[key].body))

    def record_outage(self, runner, until):
        """Note that the store rejects a runner's keys until this time."""
        now = self._scheduler.now
        for listing in self._listings[runner].values():
            listing.outage_seconds += max(0.0, until - max(now + POLL_SECONDS, listing.outage_end))
            listing.outage_end = until

    def check_pointer(self, runner, pointer, number):
        """Check that the sites which a new pointer puts to work are the ones that are awaited."""
        if self._opened_in.get(number) is not runner.outset:
            return
        spec = runner.adopted
        expected = evaluator_names(spec) or within(pointer.sample, scorer_names(spec))
        awaited = self._ledger.records[number]["members"]
        require(set(awaited) == set(expected), f"model {number} awaits {awaited}, not {expected}")

    def is_complete(self, number, spec):
        """Return whether a model's record has nothing more to wait for."""
        ledger = self._ledger
        later = [other for other in ledger.records if number <= other <= spec["rounds"]]
        reported = set()
        for other in set(later) - ledger.dropped:
            record = ledger.records[other]
            found = self._stored(other) if record["frozen"] is None else record["sites"]
            reported.update(set(found) & set(_scorers(spec, record)))
        return reported.issuperset(_scorers(spec, ledger.records[number]))

    def _stored(self, number):
        return {
            site: scores
            for site, scores in self._sent[number].items()
            if f"{EVALUATIONS}{number}/{site}.json" in self._ledger.objects
        }

    def _record_listing(self, runner, number):
        passed = {site for other in self._sent if other >= number for site in self._sent[other]}
        listing = Listing(self._scheduler.now, runner.adopted, self._stored(number), passed)
        earlier = self._listings[runner].get(number)
        # An edit may replace the part of the runner that remembers outages, as a restart does.
        if earlier is not None and earlier.spec is listing.spec:
            listing.outage_seconds = earlier.outage_seconds
            listing.outage_end = earlier.outage_end
        self._listings[runner][number] = listing

    def _check_record(self, runner, number, record):
        ledger = self._ledger
        old = ledger.records.get(number)
        if record == old:
            return  # another runner was first
        message = f"the evaluations of model {number}"
        require(record["model"]["key"] == model_key(number), f"{message} name another model")
        require(ledger.model_rounds[record["model"]["etag"]] == number, f"{message} name its past")
        if old is None:
            require(record["frozen"] is None, f"{message} freeze before they open")
            is_now = runner.adopted_time <= record["opened"] <= self._scheduler.now
            require(is_now, f"{message} open at the wrong time")
            self._opened_in[number] = runner.outset
        else:
            require(old["frozen"] is None, f"{message} change after freezing")
            require(record["opened"] == old["opened"], f"{message} get a new deadline")
            self._check_freezing(runner, number, old, record)
            ledger.frozen.append(number)
        ledger.records[number] = record

    def _check_freezing(self, runner, number, opened, frozen):
        message = f"the evaluations of model {number} freeze"
        listing = self._listings[runner].get(number)
        require(listing is not None, f"{message} without a listing")
        scorers = _scorers(listing.spec, opened)
        require(set(frozen["members"]) == set(scorers), f"{message} for {frozen['members']}")
        arrived = {site: listing.scores[site] for site in scorers if site in listing.scores}
        valid = {site: scores for site, scores in arrived.items() if _is_valid(scores)}
        require(frozen["sites"] == valid, f"{message} with {frozen['sites']}, not {valid}")
        invalid = arrived.keys() - valid.keys()
        require(frozen["invalid"].keys() == invalid, f"{message} and reject {frozen['invalid']}")
        waited = listing.time - opened["opened"] - listing.outage_seconds
        is_overdue = round(waited, 3) >= evaluation_seconds(listing.spec)
        awaited = set(scorers) - listing.passed
        require(is_overdue or not awaited, f"{message} after {waited:.1f} s, without {awaited}")


def evaluation_seconds(spec):
    return spec["evaluation"].get("deadlineSeconds", spec["template"]["updates"]["deadlineSeconds"])


def _scorers(spec, record):
    """In a sampled series without evaluators, only the sites that got a model can score it."""
    if "sampling" in spec and not evaluator_names(spec):
        return within(record["members"], scorer_names(spec))
    return scorer_names(spec)


def _is_valid(scores):
    return (scores["num_examples"] or 0) <= MAX_EXAMPLES
