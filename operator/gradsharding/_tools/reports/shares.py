"""Work out each member's share of a round's weight, and its total over several rounds. No I/O."""

from collections import Counter, defaultdict
from collections.abc import Mapping
from dataclasses import dataclass
from sys import intern

from gradsharding._shared.documents.manifest import Manifest
from gradsharding.formats.names import client_of
from gradsharding_reducer.methods import METHODS


@dataclass(frozen=True, slots=True)
class MemberShare:
    """One update that a round aggregated.

    Attributes:
        examples: The number of examples that the site declared. None unless the round weighted by
            it, because the manifest records only weights.
        weight: The weight that the round used, after `maxWeightShare`.
        share: `weight * discount`, divided by the sum of the round's weights. None if the method
            does not compute a weighted mean.
        discount: The factor for the staleness of a late update. Otherwise 1.
        capped: Whether `maxWeightShare` reduced the weight.
    """

    examples: int | None
    weight: int
    share: float | None
    discount: float = 1.0
    capped: bool = False


@dataclass(frozen=True, slots=True)
class MemberTotal:
    """One member's contribution to the rounds that a model descends from.

    Attributes:
        rounds: The number of those rounds that aggregated its update.
        examples: The sum of its examples in those rounds. None if any of them is unknown.
        share: The mean of its shares, with 0 for each round that it missed. Rounds without shares
            do not count. None if the member took part only in such rounds.
    """

    rounds: int
    examples: int | None
    share: float | None


def round_shares(manifest: Manifest, prefix: str) -> dict[str, MemberShare]:
    """Describe the updates that a round aggregated, by member or client, heaviest first.

    ``examples`` is the weight before any cap. The caller must remove it unless the round was
    weighted by examples, which the manifest does not say.
    """
    rows = manifest.document.get("participants", ())
    total = sum(row.get("weight", 0) for row in rows)
    method = METHODS.get(manifest.method or "")
    has_shares = method is not None and method.takes_weights and total > 0
    has_shares &= manifest.custom is None  # a function may do anything with its weights
    members = set(manifest.members)
    shares: dict[str, MemberShare] = {}
    for row in sorted(rows, key=lambda row: -row.get("weight", 0)):
        key = row["key"]
        name = client_of(key, manifest.prefix_of(key, prefix), members)
        if name in shares:
            name = key.removeprefix(prefix)  # a client's second update, as in ``client_outcomes``
        weight = row.get("weight", 0)
        discount = row.get("discount", 1.0)
        shares[intern(name)] = MemberShare(
            examples=row.get("own_weight", weight),
            weight=weight,
            share=weight / total * discount if has_shares else None,
            discount=discount,
            capped="own_weight" in row,
        )
    return shares


def has_shares(members: Mapping[str, MemberShare]) -> bool:
    """Return whether a round's method gave its updates shares."""
    return any(member.share is not None for member in members.values())


class MemberTotals:
    """Adds up the shares of one round after another."""

    def __init__(self) -> None:
        self._rounds: Counter[str] = Counter()
        self._examples: dict[str, int | None] = {}
        self._shares: dict[str, float] = defaultdict(float)
        self._shared_rounds = 0

    def add(self, members: Mapping[str, MemberShare]) -> None:
        """Take a round's updates."""
        self._shared_rounds += has_shares(members)
        for name, update in members.items():
            self._rounds[name] += 1
            before = self._examples.get(name, 0)
            if before is None or update.examples is None:
                self._examples[name] = None
            else:
                self._examples[name] = before + update.examples
            if update.share is not None:
                self._shares[name] += update.share

    def by_member(self) -> dict[str, MemberTotal]:
        """Return the totals, with the largest share first."""
        shares = {name: total / self._shared_rounds for name, total in self._shares.items()}
        order = sorted(self._rounds, key=lambda name: (-shares.get(name, 0), name))
        return {
            name: MemberTotal(self._rounds[name], self._examples[name], shares.get(name))
            for name in order
        }
