"""Check each round's sample, and who is told to train. Uses no product code for the draw."""

import hashlib
import json
from collections import defaultdict

from simulation.ledger import model_key, round_of
from simulation.scheduler import require


def draw_order(seed, number, names):
    digests = {name: hashlib.sha256(f"{seed}/{number}/{name}".encode()).digest() for name in names}
    return sorted(names, key=digests.get)


def within(sample, names):
    return [name for name in names if sample is None or name in sample]


def stored_record(ledger, number):
    stored = ledger.objects.get(f"{model_key(number)}.series.json")
    return None if stored is None else json.loads(stored.body)


class Samples:
    def __init__(self, ledger):
        self._ledger = ledger
        self.recorded = defaultdict(list)
        """Every version of each round's sample. None stands for all members."""
        self._widened = set()
        self._failed = set()

    def record_write(self, runner, key):
        number = round_of(key)
        stored = self._ledger.objects.get(key)
        if stored is None:
            return
        if key.endswith("/outcome.json") and json.loads(stored.body).get("reason"):
            self._failed.add(number)
        if key == f"{model_key(number)}.series.json":
            self._check_record(runner, number, json.loads(stored.body))

    def _check_record(self, runner, number, record):
        sample = record.get("sample")
        versions = self.recorded[number]
        if number in self._ledger.deleted_by_user:
            versions.append(sample)
            return
        was_widened = number in self._widened
        is_widened = record.get("is_widened", False)
        require(is_widened or not was_widened, f"round {number} forgets that it was widened")
        if is_widened:
            self._widened.add(number)
        if versions[-1:] == [sample]:
            return
        series = runner.session.series
        old = versions[-1] if versions else []
        require(old is not None, f"round {number} gains a sample after it has opened")
        is_drawn = sample is not None
        require(is_drawn == (series.sampling is not None), f"round {number} ignores spec.sampling")
        if is_drawn:
            draw = Draw(series, number, runner.session.locked_out_of(number))
            draw.check_members(old, sample)
            if not versions:
                draw.check_first(sample)
            elif is_widened and not was_widened:
                draw.check_widened(old, sample)
            elif was_widened and series.awaits_silent:  # it grows until a quorum responds
                draw.check_grown(old, sample, series.tries)
            else:
                has_lost_quorum = len(draw.able(old)) < self._ledger.min_count
                is_due = has_lost_quorum or number in self._failed
                require(is_due, f"the sample of round {number} changes without a reason")
                draw.check_refilled(old, sample, series.tries + is_widened)
        versions.append(sample)

    def check_adopted(self, number, sample):
        """Check the sample of a pointer or of a running round."""
        names = None if sample is None else list(sample)
        require(names in self.recorded[number], f"round {number} has the unrecorded sample {names}")

    def check_access(self, document):
        if "revoked" in document or not document["runner"]["can_write"]:
            return
        member = document["member"]
        number = document["runner"]["round"]
        is_sampled = any(within(sample, [member]) for sample in self.recorded[number])
        require(is_sampled, f"{member} may write to round {number}, which does not sample it")


class Draw:
    """The rules for one version of a sample. Expired members do not count toward its size."""

    def __init__(self, series, number, expired):
        self._count = series.sampling.count
        self._order = draw_order(series.sampling.seed, number, series.trainer_names)
        self._expired = expired
        self._subject = f"the sample of round {number}"

    def able(self, sample):
        return [name for name in within(sample, self._order) if name not in self._expired]

    def check_members(self, old, new):
        message = f"{self._subject} changes from {old} to {new}"
        require(sorted(new) == sorted(within(new, self._order)), f"{message}, not all trainers")
        require(set(within(old, self._order)) <= set(new), f"{message}, and loses a member")
        added = [name for name in self.able(new) if name not in old]
        following = [name for name in self.able(None) if name not in old]
        require(added == following[: len(added)], f"{message}, but {following} are next")

    def check_first(self, new):
        turn = self._order[: self._count]
        require(set(new) >= set(turn), f"{self._subject} is {new}, but it is the turn of {turn}")
        self._check_size(new, self._count, self._count)

    def check_widened(self, old, new):
        size = len(self.able(old)) + self._count
        self._check_size(new, size, size)

    def check_grown(self, old, new, tries):
        most = max(len(self.able(old)), self._count * tries) + self._count
        self._check_size(new, self._count, most)

    def check_refilled(self, old, new, draws):
        with_turn = self.able([*old, *self._order[: self._count]])
        self._check_size(new, self._count, max(len(with_turn), self._count * draws))

    def _check_size(self, sample, least, most):
        size = len(self.able(sample))
        is_right = min(least, len(self.able(None))) <= size <= most
        require(is_right, f"{self._subject} has {size} members with access, not {least} to {most}")
