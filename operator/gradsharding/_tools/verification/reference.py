"""Reference implementations of all methods in plain NumPy, independent of the reducer's folds.

FedAvg, per element, with integer weights n_i and clients in canonical order: acc = fl64(n_1 · x_1),
then acc = fl64(acc + fl64(n_i · x_i)), and finally one division by fl64(sum n_i) and one rounding
to the dtype, ties to even. Booleans are equal in all updates, so the first client's are used. An
infinity in an output is shared by all clients, and the arithmetic preserves it.
"""

from __future__ import annotations

import hashlib
import math
from decimal import Decimal
from typing import TYPE_CHECKING, Any

import numpy as np

from gradsharding._tools.verification.values import Decoded, Values, verbatim
from gradsharding.api.shares import exact_fraction
from gradsharding_reducer.noise.normal import quantile

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

    from numpy.typing import NDArray

    type Reference = Callable[..., bytes]
    type Optimizer = Callable[..., Any]

_NUMPY = {
    "F64": "<f8", "F32": "<f4", "F16": "<f2",
    "I64": "<i8", "I32": "<i4", "I16": "<i2", "I8": "i1",
    "U64": "<u8", "U32": "<u4", "U16": "<u2", "U8": "u1", "BOOL": "u1",
}  # fmt: skip

_EXPONENT_BITS = np.uint64(0x7FF << 52)


def capped(weights: Sequence[int], share: float) -> list[int]:
    """Cap the weights at the largest limit for which none exceeds ``share`` of their sum.

    Bisection finds the limit, since a higher limit never gives a smaller share.
    """
    low = 0
    high = max(weights)
    while low < high:
        limit = (low + high + 1) // 2
        if limit <= exact_fraction(share) * sum(min(weight, limit) for weight in weights):
            low = limit
        else:
            high = limit - 1
    return [min(weight, low) for weight in weights]


MAX_SUM_TERMS = 256


def extend_sum(terms: list[float], more: Iterable[float]) -> None:
    """Append terms to a sum that ``math.fsum`` evaluates later.

    A long list is compacted to a few terms with exactly the same sum, so memory use does not grow
    with the model.
    """
    terms.extend(more)
    if len(terms) <= MAX_SUM_TERMS:
        return
    compacted: list[float] = []
    while math.isfinite(rest := math.fsum([*terms, *(-term for term in compacted)])):
        if not rest:
            terms[:] = compacted
            return
        compacted.append(rest)


def weighted_mean(dtype: str, clients: Iterable[Values], weights: Sequence[int]) -> bytes:
    """Compute FedAvg. ``clients`` is consumed lazily, so only one client is held in memory."""
    if dtype == "BOOL":
        first = next(clients := iter(clients))
        for _ in clients:
            pass
        return verbatim(first)
    with np.errstate(all="ignore"):
        return narrow(dtype, _mean(dtype, clients, weights))


def _mean(
    dtype: str,
    clients: Iterable[Values],
    weights: Sequence[int],
    factors: Sequence[float] | None = None,
) -> NDArray[np.float64]:
    """Compute the unrounded weighted mean, multiplying each client by its entry in ``factors``."""
    clients = iter(clients)
    scaled = _scaled(weights, factors)
    total = scaled[0] * widen(dtype, next(clients))
    for weight, data in zip(scaled[1:], clients, strict=True):
        total += weight * widen(dtype, data)
    total /= np.float64(sum(weights))
    return total


def _scaled(weights: Sequence[int], factors: Sequence[float] | None) -> list[np.float64]:
    ones = [1.0] * len(weights)
    return [
        np.float64(weight) * np.float64(factor)
        for weight, factor in zip(weights, factors or ones, strict=True)
    ]


def rest_of_base(weights: Sequence[int], factors: Sequence[float] | None) -> float:
    """Return the base's coefficient in the mean of clients that are clipped towards it."""
    terms = [*map(float, weights), *(-float(scaled) for scaled in _scaled(weights, factors))]
    return math.fsum(terms) / float(sum(weights))


type Noise = Callable[[int, str, int], NDArray[np.float64]]
"""Maps a block's offset, dtype and element count to the noise that is added to its mean."""


def gaussian(noise_key: str, sigma: float) -> Noise:
    """Return the noise generator of a round.

    Each element takes eight bytes from SHAKE128 of the key, the 32 KiB block in which the element
    starts, and its width. They are mapped to (0, 1) and then through the normal quantile function.
    """
    secret = bytes.fromhex(noise_key)

    def added(start: int, dtype: str, count: int) -> NDArray[np.float64]:
        width = 2 if dtype == "BF16" else np.dtype(_NUMPY[dtype]).itemsize
        places = start + width * np.arange(count)
        words = np.empty(count, np.uint64)
        for block in np.unique(places >> 15):
            here = (places >> 15) == block
            stream = hashlib.shake_128(secret + int(block).to_bytes(8, "little") + bytes([width]))
            numbers = np.frombuffer(stream.digest(8 * ((1 << 15) // width + 1)), "<u8")
            words[here] = numbers[(places[here] & 0x7FFF) // width]
        uniform = ((words >> np.uint64(11)).astype(np.float64) + 0.5) / 2.0**53
        return quantile(uniform) * sigma

    return added


def clip_factor(norm: float, max_norm: float) -> float:
    """Return the factor that clips an update with this norm."""
    return 1.0 if norm <= max_norm else max_norm / norm


def is_float(dtype: str) -> bool:
    """Check whether the dtype is a floating-point type."""
    return dtype[0] in "FB" and dtype != "BOOL"


def clipped_mean(
    dtype: str,
    clients: Iterable[Values],
    weights: Sequence[int],
    factors: Sequence[float],
    base: bytes | None,
    noise: NDArray[np.float64] | None = None,
) -> bytes:
    """Compute the mean of clients clipped by ``factors``, towards the base if given, plus noise.

    Integers and booleans are neither clipped nor given noise.
    """
    if not is_float(dtype):
        return weighted_mean(dtype, clients, weights)
    with np.errstate(all="ignore"):
        mean = _mean(dtype, clients, weights, factors)
        mean = mean if noise is None else mean + noise
        rest = rest_of_base(weights, factors)
        if base is not None and rest:
            mean = np.where(np.isinf(mean), mean, mean + rest * widen(dtype, base))
        return narrow(dtype, mean)


def server_step(
    dtype: str,
    clients: Iterable[Values],
    weights: Sequence[int],
    base: bytes,
    state: Sequence[Any],
    deltas: bool,
    optimizer: Optimizer,
    factors: Sequence[float] | None = None,
    noise: NDArray[np.float64] | None = None,
) -> tuple[bytes, list[bytes]]:
    """Apply a server optimizer and return the model and the new state vectors.

    ``optimizer`` maps the mean change and the old state to the step and the new state. Integers and
    booleans are only averaged. Infinities are preserved if all updates share them or, for deltas,
    if the base has them.
    """
    if not is_float(dtype):
        return weighted_mean(dtype, clients, weights), []
    with np.errstate(all="ignore"):
        mean = _mean(dtype, clients, weights, factors)
        start = widen(dtype, base)
        mean = mean if noise is None else mean + noise
        change = mean if deltas else mean - start
        rest = rest_of_base(weights, factors)
        if rest and not deltas:
            change = change + rest * start
        infinite = np.isinf(mean) | np.isinf(start)
        step, vectors = optimizer(np.where(infinite, 0.0, change), state)
        kept = np.where(np.isinf(mean), mean, start)
        model = np.where(infinite, kept, start + step)
        return narrow(dtype, model), [narrow("F32", vector) for vector in vectors]


def momentum(
    change: NDArray[np.float64],
    state: Sequence[Any],
    serverLearningRate: float,  # noqa: N803 - named as in the round spec
    serverMomentum: float,  # noqa: N803
    nesterov: bool,
) -> tuple[NDArray[np.float64], list[NDArray[np.float64]]]:
    """Compute the step and the new velocity of FedAvgM."""
    v = state[0] * serverMomentum + change
    ahead = change + v * serverMomentum if nesterov else v
    return ahead * serverLearningRate, [v]


def _adaptive(
    rule: Callable[..., NDArray[np.float64]],
) -> Callable[..., tuple[NDArray[np.float64], list[NDArray[np.float64]]]]:
    def optimizer(
        change: NDArray[np.float64],
        state: Sequence[Any],
        serverLearningRate: float,  # noqa: N803
        beta1: float,
        tau: float,
        beta2: float = 0.0,
    ) -> tuple[NDArray[np.float64], list[NDArray[np.float64]]]:
        m = state[0] * beta1 + change * (1.0 - beta1)
        v = rule(state[1], change * change, beta2)
        return m * serverLearningRate / (np.sqrt(v) + tau), [m, v]

    return optimizer


OPTIMIZERS: dict[str, Callable[..., Any]] = {
    "FedAvgM": momentum,
    "FedAdagrad": _adaptive(lambda v, square, _beta2: v + square),
    "FedAdam": _adaptive(lambda v, square, beta2: v * beta2 + square * (1.0 - beta2)),
    "FedYogi": _adaptive(lambda v, square, beta2: v - square * (1.0 - beta2) * np.sign(v - square)),
}
"""Server optimizers by name. Each takes the mean change, the state and the method's parameters as
keywords, and returns the step and the new state, all in float64."""


def _ascending(dtype: str, bodies: Sequence[Values]) -> NDArray[np.float64]:
    """Sort each element's values over the clients, with -0.0 before 0.0."""
    values = np.stack([widen(dtype, body) for body in bodies])
    order = np.lexsort((~np.signbit(values), values), axis=0)
    return np.take_along_axis(values, order, 0)


def median(dtype: str, clients: Iterable[Values], weights: Sequence[int]) -> bytes:
    """Compute the coordinate-wise median, sorting -0.0 before 0.0.

    An even count gives the float64 mean of the two middle values. All clients are held in memory,
    and all weights must be 1.
    """
    bodies = list(clients)
    assert list(weights) == [1] * len(bodies)
    if dtype == "BOOL":
        return verbatim(bodies[0])
    values = _ascending(dtype, bodies)
    low = values[(len(bodies) - 1) // 2]
    high = values[len(bodies) // 2]
    with np.errstate(over="ignore"):
        mean = (low + high) / 2
    return narrow(dtype, np.where(np.isinf(mean), low / 2 + high / 2, mean))


def trimmed_mean(
    dtype: str, clients: Iterable[Values], weights: Sequence[int], beta: float
) -> bytes:
    """Compute each element's mean without its ``floor(beta * n)`` lowest and highest values.

    Values are added in ascending order, with -0.0 before 0.0, and ``beta`` is read as a decimal
    number. All clients are held in memory, and all weights must be 1.
    """
    bodies = list(clients)
    assert list(weights) == [1] * len(bodies)
    if dtype == "BOOL":
        return verbatim(bodies[0])
    cut = int(Decimal(str(beta)) * len(bodies))
    first, *others = _ascending(dtype, bodies)[cut : len(bodies) - cut]
    with np.errstate(all="ignore"):
        total = first
        for row in others:
            total = total + row
        return narrow(dtype, total / np.float64(1 + len(others)))


def chosen_mean(
    dtype: str, clients: Iterable[Values], weights: Sequence[int], **_parameters: Any
) -> bytes:
    """Compute the weighted mean of the clients that Krum or MultiKrum selected."""
    return weighted_mean(dtype, clients, weights)


def around_median(
    dtype: str, clients: Iterable[Values], weights: Sequence[int], byzantine: int
) -> bytes:
    """Compute Bulyan's second step: each element's mean without its farthest values.

    The ``2 * byzantine`` values farthest from the median are dropped, the larger one in a tie. The
    rest are added to 0.0 in ascending order, with -0.0 before 0.0. All clients are held in memory,
    and all weights must be 1.
    """
    bodies = list(clients)
    assert list(weights) == [1] * len(bodies)
    if dtype == "BOOL":
        return verbatim(bodies[0])
    values = _ascending(dtype, bodies)
    count = len(values)
    kept = len(values) - 2 * byzantine
    middle = values[(count - 1) // 2] * 0.5 + values[count // 2] * 0.5
    with np.errstate(all="ignore"):
        # The nearest values form a contiguous window. It moves up while the value that it would
        # gain is nearer than the one that it would lose.
        first = (values[kept:] - middle < middle - values[: count - kept]).sum(axis=0)
        total = np.zeros(values.shape[1])
        for row in np.take_along_axis(values, first + np.arange(kept)[:, None], 0):
            total = total + row
        return narrow(dtype, total / np.float64(kept))


TILE = 4096
"""Number of squares that are summed in a fixed order, counted from the start of a dtype run."""


def squared_distances(dtype: str, clients: Sequence[Values]) -> list[list[float]]:
    """Return per-tile sums of squared differences for each pair of clients.

    The block must start at a tile boundary. Shared infinities contribute nothing.
    """
    if not is_float(dtype):
        return [[] for i in range(len(clients)) for _ in clients[i + 1 :]]
    rows = [np.nan_to_num(widen(dtype, body), posinf=0.0, neginf=0.0) for body in clients]
    return [_tile_sums(other - row) for i, row in enumerate(rows) for other in rows[i + 1 :]]


def squared_norm(dtype: str, client: Values, base: bytes | None) -> list[float]:
    """Return per-tile sums of squares of a client, or of its difference from the base.

    Non-finite values contribute nothing.
    """
    if not is_float(dtype):
        return []
    with np.errstate(all="ignore"):
        values = widen(dtype, client)
        difference = values if base is None else values - widen(dtype, base)
    return _tile_sums(np.where(np.isfinite(difference), difference, 0.0))


def _tile_sums(values: NDArray[np.float64]) -> list[float]:
    squares = values * values
    tiles = np.pad(squares, (0, -len(squares) % TILE)).reshape(-1, TILE)
    while tiles.shape[1] > 1:
        half = tiles.shape[1] // 2
        tiles = tiles[:, :half] + tiles[:, half:]
    return [float(tile) for tile in tiles[:, 0]]


def krum_scores(distances: Sequence[float], sources: int, byzantine: int) -> list[float]:
    """Sum each client's squared distances to its ``max(1, n - byzantine - 2)`` nearest peers."""
    matrix = np.full((sources, sources), np.inf)
    matrix[np.triu_indices(sources, 1)] = distances
    matrix = np.minimum(matrix, matrix.T)
    nearest = max(1, sources - byzantine - 2)
    return [math.fsum(row[:nearest].tolist()) for row in np.sort(matrix, axis=1)]


def krum_choice(name: str, scores: Sequence[float], byzantine: int, keep: int = 1) -> list[int]:
    """Select the lowest scores for Krum, MultiKrum or Bulyan. Earlier clients win ties."""
    count = len(scores) - 2 * byzantine if name == "Bulyan" else keep
    return sorted(np.argsort(scores, kind="stable")[:count].tolist())


def modular_sum(dtype: str, clients: Iterable[Values], weights: Sequence[int]) -> bytes:
    """Sum unsigned integers with wraparound. All weights must be 1."""
    bodies = (verbatim(data) for _, data in zip(weights, clients, strict=True))
    rows = (np.frombuffer(data, _NUMPY[dtype]) for data in bodies)
    total: NDArray[Any] = next(rows).copy()
    for values in rows:
        total += values
    return total.tobytes()


def widen(dtype: str, data: Values) -> NDArray[np.float64]:
    """Convert little-endian elements to float64, exactly (integers up to 2^53)."""
    if isinstance(data, Decoded):
        return data.values
    if dtype == "BF16":  # the upper half of a float32
        upper = np.frombuffer(data, "<u2").astype(np.uint32)
        upper <<= np.uint32(16)
        return upper.view(np.float32).astype(np.float64)
    return np.frombuffer(data, _NUMPY[dtype]).astype(np.float64)


def narrow(dtype: str, mean: NDArray[np.float64]) -> bytes:
    """Round NaN-free float64 once to the dtype, ties to even, and return little-endian bytes."""
    if dtype == "BF16":
        return _to_bfloat16(np.asarray(mean, np.float64)).tobytes()
    rounded: NDArray[Any] = np.rint(mean) if dtype[0] in "IU" else mean
    return rounded.astype(_NUMPY[dtype]).tobytes()


def _to_bfloat16(mean: NDArray[np.float64]) -> NDArray[np.uint16]:
    """Round to bfloat16, which has 8 significant bits and none below 2^-133.

    Scaling by powers of two is exact, so only ``rint`` rounds.
    """
    # Without its sign and fraction, a float64 is the largest power of two in its magnitude.
    power = (mean.view(np.uint64) & _EXPONENT_BITS).view(np.float64)
    # The upper limit keeps the unit of an infinity finite.
    unit = power.clip(2.0**-126, 2.0**128)
    unit *= 2.0**-7
    nearest = mean / unit
    np.rint(nearest, out=nearest)
    nearest *= unit
    # Each value is exactly a float32 whose lower half is zero.
    upper: NDArray[np.uint16] = (nearest.astype("<f4").view("<u4") >> np.uint32(16)).astype("<u2")
    return upper


def first_difference(left: bytes, right: bytes) -> int | None:
    """Return the index of the first differing byte of two equally long strings, or None."""
    if left == right:
        return None
    different = np.frombuffer(left, np.uint8) != np.frombuffer(right, np.uint8)
    return int(different.argmax())


def element(dtype: str, data: bytes) -> str:
    """Format one element as its value and its bits in hexadecimal."""
    bits = f"0x{int.from_bytes(data, 'little'):0{2 * len(data)}x}"
    if dtype == "BF16":
        return f"{float(widen(dtype, data)[0])!r} ({bits})"
    return f"{np.frombuffer(data, _NUMPY[dtype])[0]!s} ({bits})"


METHODS: dict[str, Reference] = {
    "FedAvg": weighted_mean,
    "FedMedian": median,
    "FedTrimmedAvg": trimmed_mean,
    "Krum": chosen_mean,
    "MultiKrum": chosen_mean,
    "Bulyan": around_median,
    "ModularSum": modular_sum,
}
"""Reference implementations by method name. Each takes a dtype, an iterable of the clients'
elements, the weights, and the method's parameters as keywords, and returns little-endian bytes."""
