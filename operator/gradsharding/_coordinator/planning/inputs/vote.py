"""Choose a round's tensor layout by majority vote of its updates.

A plurality is not enough: if two layouts have equal support, either could be the mistake, and key
order is no basis for deciding. Floating-point dtypes mix, so they get a separate vote, which
rejects no update. ``dtypes.py`` repeats that vote among the updates that are used.
"""

from collections import Counter, defaultdict
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._shared.text import abbreviate, and_more
from gradsharding.formats import TensorEntry, UpdateHeader, quoted
from gradsharding.formats.differences import TensorKind, difference
from gradsharding.formats.tensor_roles import quantized
from gradsharding_reducer.task import FLOATS

MAX_LISTED = 3
"""Maximum layouts in a message, and maximum keys listed for each."""

_ANY_FLOAT = "float"

Order = tuple[TensorKind, ...]


@dataclass(frozen=True, slots=True)
class LayoutGroup:
    """Updates with the same tensor names and shapes and compatible dtypes, in any order.

    ``difference`` compares them with the largest group (the first in a tie), where it is empty.
    """

    keys: tuple[str, ...]
    difference: str


@dataclass(frozen=True, slots=True)
class Disagreement:
    """The result when no layout has a majority. The largest group comes first."""

    groups: tuple[LayoutGroup, ...]

    @property
    def total(self) -> int:
        """Number of updates that voted."""
        return sum(len(group.keys) for group in self.groups)

    def __str__(self) -> str:
        listed = [
            f"{len(group.keys)} ({_list_keys(group.keys)})"
            + (f", compared with the first group: {group.difference}" if group.difference else "")
            for group in self.groups[:MAX_LISTED]
        ]
        rest = len(self.groups) - MAX_LISTED
        more = and_more(rest, "; and ")
        if more:
            more += " layouts" if rest > 1 else " layout"
        return (
            f"{self.total} updates have {len(self.groups)} different tensor layouts, and none has "
            f"a majority: {'; '.join(listed)}{more}"
        )

    def reason(self, group: LayoutGroup) -> str:
        """Return the rejection reason for the updates in a group."""
        first = self.groups[0]
        if group is first:
            return self._share(group)
        return f"{self._share(group)}; compared with {first.keys[0]!r}: {group.difference}"

    def own_reason(self, group: LayoutGroup) -> str:
        """Return a reason for the group's clients, which describes no other client's update."""
        return (
            f"{self._share(group)}. If it has exactly the model's tensors, it needs no change: "
            "it counts as soon as most updates agree with it"
        )

    def _share(self, group: LayoutGroup) -> str:
        return (
            f"no tensor layout has a majority: {len(group.keys)} of {self.total} updates "
            "use this one"
        )


@dataclass(frozen=True, slots=True)
class ConfigTie:
    """A config field without a majority, and the update keys for each of its values."""

    name: str
    keys: Mapping[str, Sequence[str]]

    def __str__(self) -> str:
        groups = [
            f"{value} in {len(keys)} ({_list_keys(keys)})"
            for value, keys in list(self.keys.items())[:MAX_LISTED]
        ]
        return (
            f"the updates have {len(self.keys)} different values of config field "
            f"{quoted(self.name)}, and none has a majority: {'; '.join(groups)}"
        )


def canonical_layout(headers: Mapping[str, UpdateHeader]) -> TensorLayout | Disagreement:
    """Find the majority layout of the headers, which are given by object key.

    The first vote is on the set of (name, dtype, shape), in which all floating-point dtypes count
    as one. The winners then vote on the data order, with ties going to the bytewise smallest key,
    and on each tensor's dtype. No update is rejected for its order. Raises ValueError if there are
    no headers.
    """
    if not headers:
        raise ValueError("at least one header is required")
    # Headers that share one tensors tuple, as a Collector's do, are compared only once.
    shared: dict[int, tuple[Sequence[TensorEntry], list[str]]] = {}
    for key in sorted(headers):  # code points sort as their UTF-8 bytes do
        tensors = headers[key].tensors
        shared.setdefault(id(tensors), (tensors, []))[1].append(key)
    votes: dict[frozenset[TensorKind], Counter[Order]] = {}
    variants: dict[frozenset[TensorKind], Counter[Order]] = {}
    keys: dict[frozenset[TensorKind], list[str]] = {}
    # Many orders of a large model would otherwise each hold a copy of every tensor's kind.
    known: dict[TensorKind, TensorKind] = {}
    for tensors, clients in shared.values():
        if len(shared) == 1:
            return TensorLayout.of(tensor[:3] for tensor in tensors)
        own = tuple(known.setdefault(tensor[:3], tensor[:3]) for tensor in tensors)
        order = tuple(known.setdefault(kind, kind) for kind in comparable(own))
        kinds = frozenset(order)
        votes.setdefault(kinds, Counter())[order] += len(clients)
        variants.setdefault(kinds, Counter())[own] += len(clients)
        keys.setdefault(kinds, []).extend(clients)
    # The dicts are ordered by first object key, and max() and sorted() keep the first in a tie.
    largest = max(votes, key=lambda kinds: len(keys[kinds]))
    orders = votes[largest]
    chosen = _with_dtypes(max(orders, key=orders.__getitem__), variants[largest])
    if 2 * len(keys[largest]) > len(headers):
        return TensorLayout.of(chosen)
    groups = []
    exact = quantized(chosen)
    for kinds in sorted(votes, key=lambda kinds: -len(keys[kinds])):
        differs = (
            None if kinds is largest else difference(next(iter(variants[kinds])), chosen, exact)
        )
        groups.append(LayoutGroup(tuple(sorted(keys[kinds])), differs or ""))
    return Disagreement(tuple(groups))


def comparable(tensors: Iterable[TensorKind]) -> Order:
    """Replace the dtypes that mix with one placeholder. Those of a quantized model do not mix."""
    kinds = tuple(tensors)
    exact = quantized(kinds)
    return tuple(
        (name, _ANY_FLOAT if dtype in FLOATS and name not in exact else dtype, shape)
        for name, dtype, shape in kinds
    )


def elected_dtype(votes: Counter[str]) -> str:
    """Return a tensor's dtype in more than half of the updates, or else the widest."""
    [(leader, count)] = votes.most_common(1)
    return leader if 2 * count > votes.total() else max(votes, key=FLOATS.index)


def _with_dtypes(order: Order, variants: Counter[Order]) -> Order:
    """Give each placeholder its elected dtype."""
    votes: defaultdict[str, Counter[str]] = defaultdict(Counter)
    for tensors, updates in variants.items():
        for name, dtype, _ in tensors:
            votes[name][dtype] += updates
    return tuple(
        (name, elected_dtype(votes[name]) if dtype == _ANY_FLOAT else dtype, shape)
        for name, dtype, shape in order
    )


def _list_keys(keys: Sequence[str]) -> str:
    return abbreviate(keys, MAX_LISTED, repr)
