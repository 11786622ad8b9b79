"""Compare the numpy code on the arithmetic page with rounds that use the real reducer."""

import re
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from support.round_fixtures import bucket, platform, store  # noqa: F401 - fixtures
from support.round_kit import OUTPUT, PREFIX, make_round, output_tensors, run, spec

from gradsharding_reducer.methods import METHODS, built_in
from gradsharding_reducer.noise.gaussian import Gaussian

DOCS = Path(__file__).parents[2] / "docs"
PAGE = (DOCS / "concepts/methods.md").read_text()
ARITHMETIC = (DOCS / "reference/arithmetic.md").read_text()

WEIGHTS = [10, 20, 30, 40, 50, 60, 70, 80, 90]
CHOSEN = {"Krum": 1, "MultiKrum": 4, "Bulyan": 7}
PARAMETERS = {
    "FedTrimmedAvg": {"beta": 0.29},
    "Krum": {"byzantine": 2},
    "MultiKrum": {"byzantine": 2, "keep": 4},
    "Bulyan": {"byzantine": 1},
    "FedAvgM": {"serverLearningRate": 0.7, "serverMomentum": 0.9, "nesterov": True},
    "FedAdagrad": {"serverLearningRate": 0.05, "beta1": 0.1, "tau": 0.01},
    "FedAdam": {"serverLearningRate": 0.05, "beta1": 0.8, "beta2": 0.95, "tau": 0.01},
    "FedYogi": {"serverLearningRate": 0.05, "beta1": 0.8, "beta2": 0.95, "tau": 0.01},
}


def page_functions():
    """Execute the page's Python blocks and return their namespace."""
    space = {}
    for block in re.findall(r"^```python\n(.*?)^```", ARITHMETIC, re.DOTALL | re.MULTILINE):
        exec(block, space)
    return space


def sections(page):
    """Return the sections of a page by their anchors."""
    return {
        section.partition("\n")[0].lower().replace(" ", "-"): section
        for section in re.split(r"^## ", page, flags=re.MULTILINE)[1:]
    }


def model(seed, unsigned):
    """Return tensors near a common center; seeds 3 and 7 are outliers."""
    random = np.random.default_rng(seed)
    if unsigned:
        return {"w": random.integers(0, 1 << 32, (60, 40), np.uint32)}
    scale = 5.0 if seed in (3, 7) else 0.1
    centre = np.random.default_rng(100).standard_normal((60, 40))
    return {
        "half": (centre + random.standard_normal((60, 40)) * scale).astype(np.float16),
        "steps": random.integers(0, 1000, 7),
        "w": (centre + random.standard_normal((60, 40)) * scale).astype(np.float32),
    }


def put(bucket, key, values, examples=1):  # noqa: F811
    body = safetensors.numpy.save(values, metadata={"num_examples": str(examples)})
    bucket.put(key, body)


def documented_outputs(name, parameters, updates, base, state):
    """Compute the model and each state vector with the page's code."""
    page, weights = page_functions(), WEIGHTS
    if METHODS[name].chooses:
        floats = [np.r_[one["half"].ravel(), one["w"].ravel()] for one in updates]
        scores = page["krum_scores"](floats, parameters["byzantine"])
        chosen = page["chosen"](scores, CHOSEN[name])
        updates, weights = [updates[i] for i in chosen], [weights[i] for i in chosen]

    def one(tensor):
        rows = [update[tensor] for update in updates]
        if name == "ModularSum":
            return page["modular_sum"](rows), []
        if name == "FedMedian":
            return page["coordinate_wise_median"](rows), []
        if name == "FedTrimmedAvg":
            return page["mean_of_the_middle"](rows, parameters["beta"]), []
        if name == "Bulyan":
            return page["mean_around_the_median"](rows, parameters["byzantine"]), []
        if not METHODS[name].vectors or rows[0].dtype.kind != "f":
            return page["weighted_mean"](rows, weights), []
        change = page["mean_change"](rows, weights, base[tensor])
        old = [vector[tensor].astype(np.float64) for vector in state]
        if name == "FedAvgM":
            step, new = page["momentum_step"](change, *old, *parameters.values())
        else:
            rate, beta1, *beta2, tau = parameters.values()
            step, new = page["adaptive_step"](name, change, *old, rate, beta1, *beta2 or [0], tau)
        result = (base[tensor].astype(np.float64) + step).astype(base[tensor].dtype)
        return result, [vector.astype(np.float32) for vector in new]

    made = {tensor: one(tensor) for tensor in updates[0]}
    vectors = [
        {tensor: new[i] for tensor, (_, new) in made.items() if new}
        for i in range(len(METHODS[name].vectors))
    ]
    return [{tensor: result for tensor, (result, _) in made.items()}, *vectors]


@pytest.mark.parametrize("name", built_in())
def test_round_matches_documented_code(bucket, platform, name):  # noqa: F811
    method, parameters = METHODS[name], PARAMETERS.get(name, {})
    updates = [model(seed, unsigned=name == "ModularSum") for seed in range(len(WEIGHTS))]
    for i, (values, weight) in enumerate(zip(updates, WEIGHTS, strict=True)):
        put(bucket, f"{PREFIX}{i}.safetensors", values, weight)
    aggregation, changes = {"method": name, **parameters}, {}
    if not method.takes_weights:
        aggregation["weighting"] = "Uniform"
    if method.needs_everyone:
        aggregation["invalidUpdatePolicy"] = "Fail"
    base, state = model(100, unsigned=False), []
    if method.needs_base:
        put(bucket, "base.safetensors", base)
        for i, vector in enumerate(method.vectors):
            floats = {key: value for key, value in model(50 + i, False).items() if key != "steps"}
            state.append({key: np.abs(value).astype(np.float32) for key, value in floats.items()})
            put(bucket, f"before/{vector}.safetensors", state[-1])
        aggregation |= {"base": {"key": "base.safetensors"}, "state": {"prefix": "before/"}}
        changes["output_statePrefix"] = "after/"
    wanted = spec(aggregation=aggregation, updates_minCount=9, updates_maxCount=9, **changes)
    finished = run(make_round(bucket, spec=wanted, wait=False), platform)
    assert finished.succeeded, finished
    keys = [OUTPUT, *(f"after/{vector}.safetensors" for vector in method.vectors)]
    for key, expected in zip(
        keys, documented_outputs(name, parameters, updates, base, state), strict=True
    ):
        found = output_tensors(bucket, key)
        assert found.keys() == expected.keys()
        for tensor, values in expected.items():
            assert found[tensor].tobytes() == values.tobytes(), (key, tensor)


def test_clipping_matches_documented_code(bucket, platform):  # noqa: F811
    """Allow for rounding: the page sums the squares without tiles."""
    base, updates = model(100, False)["w"], [model(seed, False)["w"] for seed in range(9)]
    put(bucket, "base.safetensors", {"w": base})
    for i, (values, weight) in enumerate(zip(updates, WEIGHTS, strict=True)):
        put(bucket, f"{PREFIX}{i}.safetensors", {"w": values}, weight)
    norms = sorted(np.linalg.norm(update.astype(np.float64) - base) for update in updates)
    clipping = {"clipping": {"maxNorm": float(norms[5])}, "base": {"key": "base.safetensors"}}
    finished = run(make_round(bucket, spec=spec(aggregation=clipping), wait=False), platform)
    assert finished.succeeded, finished
    rows = [update.astype(np.float64) for update in updates]
    expected = page_functions()["clipped_mean"](
        rows, WEIGHTS, base.astype(np.float64), float(norms[5])
    )
    np.testing.assert_allclose(output_tensors(bucket)["w"], expected, rtol=2e-7, atol=1e-7)


@pytest.mark.parametrize("name", built_in())
def test_overview_links_method_to_its_section(name):
    (anchor,) = re.findall(rf"^\| \[[^]]*`{name}`[^]]*\]\(#([\w-]+)\)", PAGE, re.MULTILINE)
    description = sections(PAGE)[anchor]
    assert re.search(rf"\b{name}\b", description)
    assert "**Memory and reads" in description
    assert "```python" in sections(ARITHMETIC)[anchor]


@pytest.mark.parametrize(("offset", "width"), [(0, 4), (32_760, 8), (65_530, 2)])
def test_noise_matches_documented_code(offset, width):
    """Include ranges that cross a block boundary."""
    key, values = b"k" * 32, np.zeros(50)
    Gaussian(key, 1.5).add(values, offset, width)
    documented = page_functions()["noise"](key, 1.5, offset, width, 50)
    assert values == pytest.approx(documented, rel=1e-12, abs=1e-14)
    assert len(set(documented)) == 50
