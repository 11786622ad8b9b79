"""Check that a round's updates were trained from the model that it assumes, and that a series
reports as done only the rounds that its model descends from.

A model's parent is the one that its sites really trained from, whatever the rounds' numbers suggest.
"""

from simulation.ledger import model_key, round_of
from simulation.scheduler import require


class Lineage:
    def __init__(self, ledger):
        self._ledger = ledger
        self._descent = {0: [0]}
        """For each model, the rounds that it contains, beginning with the initial model."""
        self._offered = {}
        """The model with which the pointer has last opened each round."""

    def record_pointer(self, pointer):
        if pointer.collects(pointer.round):
            self._offered[pointer.round] = round_of(pointer.model.key)

    def record_write(self, key):
        ledger = self._ledger
        number = round_of(key)
        if key != f"{model_key(number)}.manifest.json" or key not in ledger.objects:
            return
        # FedAvg of whole weights reads no base, so only the pointer shows what it assumes.
        base = ledger.manifests[number].get("base")
        parent = round_of(base["key"]) if base else self._offered[number]
        descent = self._descent[parent]
        self._descent[number] = [*descent, number]
        if number in ledger.dropped:
            return
        for training in ledger.claimed_participants(number):
            assumed = max(other for other in descent if other < training.round)
            message = f"round {number} assumes that {training.site} trained from model {assumed}"
            require(training.base == assumed, f"{message}, but it was model {training.base}")

    def check_progress(self, progress):
        newest = progress.last_successful_round or 0
        contained = self._descent[newest][1:]
        message = f"{progress.succeeded} rounds are reported as done"
        is_true = progress.succeeded <= len(contained)
        require(is_true, f"{message}, but model {newest} contains only the rounds {contained}")
