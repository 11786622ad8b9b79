"""The int1 encoding: its promises, and kernels that give the bits of numpy."""

import hashlib

import numpy as np
import pytest

from gradsharding_reducer import elements, kernels, tiles
from gradsharding_reducer.encoding import INT1, Section, stored_bytes
from gradsharding_reducer.findings import FaultKind, Findings
from gradsharding_reducer.kernels import client, decode, mean
from gradsharding_reducer.methods.folds.mean import Piece
from gradsharding_reducer.methods.folds.step import Stepper
from gradsharding_reducer.quantization import Quantized, dequantize, quantize

COUNT = 16 * 256
SCRATCH = elements.Scratch()
KINDS = {
    "normal": lambda random: random.normal(size=COUNT),
    "one value": lambda random: random.normal(size=COUNT) * (np.arange(COUNT) % 256 == 77),
    "two values": lambda random: random.normal(size=COUNT) * (np.arange(COUNT) % 128 == 5),
    "two equal values": lambda random: 1.0 * (np.arange(COUNT) % 256 < 2),
    "heavy tails": lambda random: random.standard_t(1.5, COUNT),
    "constant": lambda random: np.ones(COUNT),
    "signs": lambda random: np.sign(random.normal(size=COUNT)),
}


def sample(kind, seed=0):
    return KINDS[kind](np.random.default_rng(seed))


def round_trip(values):
    return dequantize(INT1, quantize(INT1, values))[: len(values)]


def narrowed(dtype, values):
    kind = elements.of(dtype)
    out = np.empty(len(values), kind.numpy)
    kind.narrow(values.copy(), out, SCRATCH)
    return out


def widened(dtype, stored):
    out = np.empty(len(stored))
    elements.of(dtype).widen(stored, out, SCRATCH)
    return out


class Model:
    """One tensor that a reducer's stepper moves from round to round."""

    def __init__(self, dtype, values, *, has_residual):
        self.dtype = dtype
        self.stored = narrowed(dtype, values)
        self.state = [np.zeros(4 * len(values), np.uint8)] if has_residual else []
        self.findings = Findings()
        memory = np.empty(tiles.step_bytes(0, patches=True), np.uint8)
        self.stepper = Stepper(None, memory, SCRATCH, self.findings, patches=True)

    def step(self, change):
        """Add a change, and return the bytes of the patch, the model and any residual."""
        base = self.stored.view(np.uint8)
        blocks = np.empty(stored_bytes(INT1, len(change)), np.uint8)
        before = self.state
        self.state = [np.empty_like(vector) for vector in before]
        self.stored = np.empty_like(self.stored)
        self.stepper.begin([(self.dtype, 0, 0, len(change))])
        self.stepper.before(True, base, before, self.state)
        self.stepper.quantize_into([Quantized(0, len(base), INT1, blocks)])
        piece = Piece(elements.of(self.dtype), slice(0, len(base)), 0, 0)
        with np.errstate(all="ignore"):
            self.stepper.step(piece, 0, change.copy(), self.stored, None)
        return [array.tobytes() for array in (blocks, self.stored, *self.state)]


def test_format_is_stable():
    values = (np.arange(1000) ** 2 % 1009 - 504) / 8
    blocks = quantize(INT1, values)
    assert len(blocks) == 4 * 36
    both = blocks.tobytes() + dequantize(INT1, blocks).tobytes()
    assert hashlib.sha256(both).hexdigest()[:16] == "4925e8b465d6c81c"


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("count", [COUNT, 256 + 100])
def test_error_is_orthogonal_to_the_values_and_no_larger(kind, count):
    values = sample(kind)[:count]
    error = round_trip(values) - values
    assert abs(error @ values) < 0.01 * (values @ values)
    assert error @ error < 1.01 * (values @ values)


def test_errors_of_similar_updates_cancel():
    updates = [sample("normal") + 0.01 * sample("normal", seed) for seed in range(1, 21)]
    errors = np.array([round_trip(update) - update for update in updates])
    assert np.mean(errors.mean(axis=0) ** 2) < np.mean(errors**2) / 15


@pytest.mark.parametrize("value", [0.0, -0.0, 5e-324, 1e-50])
def test_block_below_the_range_of_f32_is_zero(value):
    assert not quantize(INT1, np.full(256, value)).any()
    assert not round_trip(np.full(256, value)).any()


@pytest.mark.parametrize("value", [np.inf, -np.inf, np.nan, 1e300])
def test_bad_value_spoils_only_its_block_and_stops_the_kernels(value):
    values = sample("normal")
    values[300] = value
    blocks = quantize(INT1, values)
    assert np.flatnonzero(~np.isfinite(dequantize(INT1, blocks))).tolist() == [*range(256, 512)]
    section = Section(INT1, 0, COUNT, 0, 0, np.inf)
    assert decode.load().decode(blocks, section, np.empty(COUNT)) == 256


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("factor", [1.0, 0.0, 1e-38, 1e-41, 1e-45, 1e-320, 1e33])
def test_client_kernels_equal_numpy(kind, factor):
    values = sample(kind) * factor
    data = ("F64", values.view(np.uint8).data)
    blocks, error = client.load().quantize(INT1, data, None, None, 3e38, keeps_error=False)
    assert bytes(blocks) == quantize(INT1, values).tobytes()
    assert not error
    model = client.load().apply(INT1, blocks, data)
    assert bytes(model) == (values + round_trip(values)).tobytes()


@pytest.mark.parametrize("scale", [1.5, -1.5, -0.0, 1e-41])
def test_every_pattern_and_byte_of_signs_decodes_as_in_numpy(scale):
    every_byte = np.arange(256, dtype=np.uint8)
    blocks = np.random.default_rng(0).permuted(np.tile(every_byte[:, None], 36), axis=0)
    blocks[:, 1:4] = np.array([scale], "<f4").view(np.uint8)[1:]  # byte 0 names the pattern
    data = blocks.flatten()
    out = np.empty(256 * 256)
    section = Section(INT1, 0, len(out), 0, 0, np.inf)
    assert decode.load().decode(data, section, out) == len(out)
    assert out.tobytes() == dequantize(INT1, data).tobytes()


@pytest.mark.parametrize(("skipped", "count"), [(0, COUNT), (3, 700), (255, 2)])
@pytest.mark.parametrize("factor", [1.0, 0.3])
def test_decoding_and_summing_equal_numpy(skipped, count, factor):
    rows = [quantize(INT1, sample(kind)) for kind in KINDS]
    rows.append(np.zeros_like(rows[0]))
    weights = [factor * (812 + number) for number in range(len(rows))]
    section = Section(INT1, 0, count, 0, skipped, np.inf)
    out = np.empty(count)
    expected = np.full(count, -0.0)
    for row, weight in zip(rows, weights, strict=True):
        values = dequantize(INT1, row)[skipped : skipped + count]
        assert decode.load().decode(row, section, out) == count
        assert out.tobytes() == values.tobytes()
        expected += values * weight
    assert mean.load().adder(rows, weights, out, True).add_section(section, 0, 0) == count
    assert out.tobytes() == expected.tobytes()


@pytest.mark.parametrize("dtype", ["F16", "BF16", "F32", "F64"])
@pytest.mark.parametrize("has_residual", [False, True])
def test_steps_equal_numpy(monkeypatch, dtype, has_residual):
    count = COUNT - 9
    native = Model(dtype, sample("normal")[:count], has_residual=has_residual)
    monkeypatch.setenv(kernels.VARIABLE, kernels.NUMPY)
    fallback = Model(dtype, sample("normal")[:count], has_residual=has_residual)
    for kind in KINDS:
        change = 0.01 * sample(kind, 1)[:count]
        assert native.step(change) == fallback.step(change)
    assert not native.findings


@pytest.mark.parametrize("has_residual", [False, True])
def test_frozen_blocks_and_infinities_stay(has_residual):
    values = sample("normal")
    values[300] = -np.inf
    model = Model("BF16", values, has_residual=has_residual)
    frozen = model.stored[:256].tobytes()
    for seed in range(3):
        model.step(sample("normal", seed) * (np.arange(COUNT) >= 256))
    assert model.stored[:256].tobytes() == frozen
    assert widened("BF16", model.stored)[300] == -np.inf
    assert not model.findings


def test_overflow_without_a_residual_is_a_fault():
    model = Model("F32", np.full(256, 3e38), has_residual=False)
    model.step(np.full(256, 1e38))
    assert list(model.findings.faults) == [FaultKind.DIVERGED]


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize(("dtype", "rate"), [("F32", 1e-3), ("BF16", 1e-3), ("BF16", 1e-5)])
def test_residual_stays_bounded_for_1000_rounds(kind, dtype, rate):
    model = Model(dtype, 0.02 * sample("normal", 9), has_residual=True)
    start = widened(dtype, model.stored)
    change = rate * sample(kind)
    for _ in range(1000):
        model.step(change)
        residual = np.linalg.norm(model.state[0].view("<f4"))
        rounding = np.linalg.norm(widened(dtype, model.stored)) / 128 if dtype == "BF16" else 0
        assert residual < 5 * np.linalg.norm(change) + 2 * rounding
    moved = widened(dtype, model.stored) - start
    assert moved + model.state[0].view("<f4") == pytest.approx(1000 * change, abs=1e-3)
