"""Repeat what a round derives before it aggregates: its selection, factors, gram and noise."""

import math
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import combinations

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.noise import identity, keyed, sigma
from gradsharding._tools.verification import reference
from gradsharding._tools.verification.manifest import CommittedRound, UsedUpdate
from gradsharding._tools.verification.reading import Read, split_runs
from gradsharding._tools.verification.values import Values, verbatim
from gradsharding._tools.verification.workers import Fetch, Reader, Workers
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.task import DELTAS, WEIGHTS, Run


def measured_of(round_: CommittedRound) -> list[UsedUpdate]:
    """List the updates whose distances were measured, selected or not, in the round's order."""
    rows = [*round_.participants, *round_.updates("unchosen")]
    return sorted(rows, key=lambda row: row.key.encode())


def check_choice(
    round_: CommittedRound,
    workers: Workers,
    readers: Sequence[Reader],
    layout: TensorLayout,
    elements: int,
) -> None:
    """Recompute the pairwise distances and check the manifest's selection and scores.

    ``readers`` correspond to ``measured_of``. About ``elements`` are held at a time, over all
    updates. Raises RoundFailed on a mismatch.
    """
    method = round_.method
    parameters = round_.parameters
    document = round_.manifest.document
    candidates = measured_of(round_)

    def measure(block: Run, fetch: Fetch) -> list[list[float]]:
        return reference.squared_distances(block.dtype, list(fetch(block, readers)))

    blocks = _tiles(layout, elements // len(readers))
    distances = _sums(workers, measure, blocks, math.comb(len(readers), 2))
    scores = reference.krum_scores(distances, len(readers), int(parameters["byzantine"]))
    chosen = reference.krum_choice(method.name, scores, **parameters)
    if {candidates[i].key for i in chosen} != {
        participant.key for participant in round_.participants
    }:
        raise round_.modified(f"its participants differ from those that {method.name} selects")
    rows = (*document["participants"], *document.get("unchosen", ()))
    recorded = {row["key"]: row.get("score") for row in rows}
    for candidate, score in zip(candidates, scores, strict=True):
        if recorded[candidate.key] != score:
            raise round_.modified(f"the score of {candidate.key} differs from the recomputed value")


def measured_factors(
    round_: CommittedRound,
    max_norm: float,
    workers: Workers,
    readers: Sequence[Reader],
    base: Read | None,
    layout: TensorLayout,
    elements: int,
) -> list[float]:
    """Recompute each participant's clipping factor.

    Raises RoundFailed if a norm or factor differs from the manifest.
    """

    def measure(block: Run, fetch: Fetch) -> list[list[float]]:
        from_base, clients = _base_and_clients(block, fetch, base, readers)
        return [reference.squared_norm(block.dtype, client, from_base) for client in clients]

    squares = _sums(workers, measure, _tiles(layout, elements), len(readers))
    factors = []
    for square, row in zip(squares, round_.manifest.document["participants"], strict=True):
        norm = math.sqrt(square)
        factors.append(reference.clip_factor(norm, max_norm))
        if round_.manifest.noise_multiplier is not None:
            continue  # the manifest omits norms, which would leak what the noise hides
        if row.get("norm") != norm or row.get("factor") != factors[-1]:
            raise round_.modified(
                f"the norm or factor of {row['key']} differs from the recomputed value"
            )
    return factors


def recorded_factors(round_: CommittedRound, max_norm: float) -> list[float]:
    """Derive each participant's clipping factor from its norm in the manifest, which is trusted.

    Raises RoundFailed if the manifest's factor does not follow from that norm.
    """
    factors = []
    for row in round_.manifest.document["participants"]:
        norm = row.get("norm")
        round_.require(isinstance(norm, int | float) and norm >= 0)
        factor = reference.clip_factor(norm, max_norm)
        if row.get("factor") != factor:
            raise round_.modified(f"the factor of {row['key']} does not follow from its norm")
        factors.append(factor)
    return factors


def measured_gram(
    workers: Workers,
    readers: Sequence[Reader],
    base: Read | None,
    layout: TensorLayout,
    elements: int,
) -> list[list[float]]:
    """Derive the deltas' inner products from norms and distances, which round as the round's did."""
    pairs = list(combinations(range(len(readers)), 2))

    def measure(block: Run, fetch: Fetch) -> list[list[float]]:
        from_base, bodies = _base_and_clients(block, fetch, base, readers)
        clients = list(bodies)
        squares = [reference.squared_norm(block.dtype, client, from_base) for client in clients]
        return squares + reference.squared_distances(block.dtype, clients)

    blocks = _tiles(layout, elements // len(readers))
    sums = _sums(workers, measure, blocks, len(readers) + len(pairs))
    norms = sums[: len(readers)]
    distances = sums[len(readers) :]
    gram = [[norm] * len(norms) for norm in norms]  # only the diagonal stays
    for (i, j), distance in zip(pairs, distances, strict=True):
        gram[i][j] = gram[j][i] = (norms[i] + norms[j] - distance) / 2
    return gram


def _base_and_clients(
    block: Run, fetch: Fetch, base: Read | None, readers: Sequence[Reader]
) -> tuple[bytes | None, Iterator[Values]]:
    if base is None:
        return None, fetch(block, readers)
    bodies = fetch(block, [base, *readers])
    return verbatim(next(bodies)), bodies


def _sums(
    workers: Workers,
    measure: Callable[[Run, Fetch], list[list[float]]],
    blocks: Iterable[Run],
    count: int,
) -> list[float]:
    """Evaluate ``count`` sums exactly. ``measure`` returns a block's terms for each of them."""
    sums: list[list[float]] = [[] for _ in range(count)]
    with workers.map(measure, blocks) as results:
        for found in results:
            for terms, more in zip(sums, found, strict=True):
                reference.extend_sum(terms, more)
    return [math.fsum(terms) for terms in sums]


def _tiles(layout: TensorLayout, elements: int) -> Iterator[Run]:
    """Split the layout's runs into blocks of whole tiles, each of about ``elements`` elements."""
    return split_runs(layout.runs, max(1, elements // reference.TILE) * reference.TILE)


def noise_of(
    round_: CommittedRound, layout: TensorLayout, max_norm: float, secret: bytes | None
) -> reference.Noise | None:
    """Return the round's noise, or None if it added none. Raises RoundFailed without the secret."""
    multiplier = round_.positive(round_.manifest.noise_multiplier)
    if multiplier is None:
        return None
    if secret is None:
        raise RoundFailed(
            Reason.NOISE_SECRET_NEEDED,
            f"{round_.key} contains noise: set GRADSHARDING_NOISE_SECRET to the round's secret",
        )
    base_state = round_.base_state() if round_.manifest.base else None
    noise_identity = identity(
        (
            (participant.key, participant.etag, participant.version_id)
            for participant in round_.participants
        ),
        base_state.base.etag if base_state else None,
        WEIGHTS if base_state and not base_state.deltas else DELTAS,
        layout.read_back.to_json(),
        max_norm,
        multiplier,
        [participant.discount for participant in round_.participants],
    )
    noise = keyed(secret, noise_identity, sigma(multiplier, max_norm, len(round_.participants)))
    return reference.gaussian(noise.key, noise.sigma)
