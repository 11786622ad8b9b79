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


class Samples:
    def __init__(self, ledger):
        self._ledger = ledger
        self.recorded = defaultdict(list)
        """Every version of each round's sample. None stands for all members."""

    def record_write(self, runner, key):
        number = round_of(key)
        if key != f"{model_key(number)}.series.json" or key not in self._ledger.objects:
            return
        sample = json.loads(self._ledger.objects[key].body).get("sample")
        versions = self.recorded[number]
        if number in self._ledger.deleted_by_user:
            versions.append(sample)
        elif versions[-1:] != [sample]:
            _check_draw(runner.session.series, number, versions[-1] if versions else [], sample)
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


def _check_draw(series, number, old, new):
    require(old is not None, f"round {number} gains a sample after it has opened")
    require((new is None) == (series.sampling is None), f"round {number} ignores spec.sampling")
    if new is None:
        return
    order = draw_order(series.sampling.seed, number, series.trainer_names)
    kept = within(order, old)
    expected = kept + [name for name in order if name not in kept]
    require(len(new) >= len(kept), f"the sample of round {number} loses a member")
    require(new == expected[: len(new)], f"round {number} samples {new}, not from {expected}")
    is_whole = len(new) == len(order) or len(new) % series.sampling.count == 0
    require(is_whole, f"round {number} samples {len(new)} members")
