"""The patch kernel gives the bits and findings of the numpy step."""

import numpy as np
import pytest
from support.reducer.kernel_inputs import FLOATS, from_floats, table, unaligned

from gradsharding_reducer import elements, kernels
from gradsharding_reducer.findings import Findings
from gradsharding_reducer.kernels import patch
from gradsharding_reducer.methods.base import Segment
from gradsharding_reducer.methods.folds.mean import Piece
from gradsharding_reducer.methods.folds.step import Stepper
from gradsharding_reducer.quantization import Quantized
from gradsharding_reducer.task import stored_bytes
from gradsharding_reducer.tiles import step_bytes

COUNT = 5 * 256 + 77


def stepped(dtype, encoding, steps, base, old):
    """Return the faults, and the bytes of the model, the residual and the blocks."""
    random, kind, findings = np.random.default_rng(0), elements.of(dtype), Findings()
    sizes = base.nbytes, 4 * COUNT, stored_bytes(encoding, COUNT) if encoding else 0
    model, residual, blocks = (unaligned(random, np.zeros(size, np.uint8)) for size in sizes)
    memory = np.full(step_bytes(0, patches=True), 255, np.uint8)
    stepper = Stepper(None, memory, elements.Scratch(), findings, patches=True)
    stepper.begin([Segment(dtype, 0, 0, COUNT)])
    vectors = [] if old is None else [unaligned(random, old.view(np.uint8))]
    stepper.before(True, unaligned(random, base.view(np.uint8)), vectors, [residual])
    stepper.quantize_into([Quantized(0, base.nbytes, encoding, blocks)] if encoding else [])
    piece = Piece(kind, slice(0, base.nbytes), 0, 0)
    with np.errstate(all="ignore"):
        stepper.step(piece, 0, steps.copy(), model.view(kind.numpy), None)
    return findings.faults, model.tobytes(), residual.tobytes(), blocks.tobytes()


def steps_of(random, encoding):
    """Yield ordinary steps, then ties, zeros, and scales that are subnormal, zero or infinite."""
    normal, limit = random.standard_normal(COUNT), 7 if encoding == "int4" else 127
    yield normal * 0.01
    ties = random.integers(-2 * limit, 2 * limit, COUNT) / 2
    ties[::256] = -limit
    yield ties
    yield normal * 0.0
    for exponent in (-1070, -152, -148, -145, -143, -140, 14, 125, 131, 140):
        yield normal * 2.0**exponent


@pytest.mark.parametrize("encoding", ["int8", "int4", None])
@pytest.mark.parametrize("dtype", FLOATS)
def test_step_matches_numpy(monkeypatch, dtype, encoding):
    random = np.random.default_rng(FLOATS.index(dtype))
    for style in ("normal", "any bits", "subnormal", "zeros"):
        (base,) = table(random, dtype, style, 1, COUNT)
        for steps in steps_of(random, encoding):
            for old in (None, table(random, "F32", random.choice([style, "nan"]), 1, COUNT)[0]):
                native = stepped(dtype, encoding, steps, base, old)
                with monkeypatch.context() as context:
                    context.setenv(kernels.VARIABLE, "numpy")
                    is_same = native == stepped(dtype, encoding, steps, base, old)
                assert is_same, (style, steps[0], old is None)


def completed(steps, blocks):
    base, out = from_floats("F32", np.ones(COUNT)), np.empty((2, COUNT), "<f4")
    return patch.load().step("F32", steps, base, None, *out, ("int8", np.empty(blocks * 260, "u1")))


@pytest.mark.parametrize(("value", "done"), [(1.0, 1280), (np.nan, 512), (1e41, 512), (4e38, 512)])
def test_kernel_completes_whole_finite_blocks(value, done):
    assert completed(np.where(np.arange(COUNT) == 600, value, 0.5), 6) == done


def test_short_buffer_is_rejected():
    with pytest.raises(ValueError, match="1560"):
        completed(np.zeros(COUNT), 5)
