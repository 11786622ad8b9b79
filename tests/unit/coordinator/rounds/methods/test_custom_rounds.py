"""Whole rounds of a user's own function, against references that see the whole model."""

import hashlib
from dataclasses import replace

import ml_dtypes
import numpy as np
import pytest
from support.custom_rounds import (
    BASE,
    EVERYTHING,
    EXAMPLES,
    STATE,
    custom_spec,
    fill,
    flat,
    model,
    put_update,
    site_metrics,
    write_method,
)
from support.encoded_updates import decoded, encoded_update
from support.inline_platform import InlinePlatform
from support.patch_kit import rebuilt
from support.round_kit import (
    OUTPUT,
    PREFIX,
    Clock,
    document,
    every_cut,
    keys_under,
    make_round,
    output_tensors,
    run,
)

from gradsharding._coordinator.platforms.base import OutOfMemory
from gradsharding._tools.custom_methods.method_file import declare
from gradsharding.errors import ResourceError
from gradsharding.errors.reason import Reason
from gradsharding_reducer.custom.declaration import FILE_VARIABLE, CustomFunction

SHARES = np.arange(1, 6) / 15
MEAN = "def method(deltas, shares):\n    return shares @ deltas\n"


@pytest.fixture
def deploy(tmp_path, monkeypatch):
    """Give the reducers a file or some source. With ``needs``, nothing checks it in advance."""

    def deploy(source, needs=None, **parameters):
        path = write_method(tmp_path, source) if isinstance(source, str) else source
        monkeypatch.setenv(FILE_VARIABLE, str(path))
        if needs is None:
            return declare(path, parameters).function
        digest = hashlib.sha256(path.read_bytes()).hexdigest()
        return CustomFunction(path.name, "method", digest, needs)

    return deploy


def finish(bucket, wanted, script=None, **options):
    uid = wanted.digest()[:16]
    round_ = make_round(bucket, uid, Clock(step=1.0), wait=False, spec=wanted, **options)
    round_.prepare_rerun()
    return run(round_, InlinePlatform(bucket.origin, script))


def assert_step(bucket, step, key=OUTPUT, base=BASE):
    """The F64 tensor shows errors that the rounding to F32 would hide."""
    expected = flat(output_tensors(bucket, base)) + step
    found = flat(output_tensors(bucket, key))
    np.testing.assert_allclose(found, expected, rtol=1e-7, atol=1e-12)
    np.testing.assert_allclose(found[-77:], expected[-77:], rtol=1e-11)


def fednova(deltas):
    steps = [site_metrics(number)["steps"] for number in range(5)]
    normalized = [delta / count for delta, count in zip(deltas, steps, strict=True)]
    return np.average(steps, weights=SHARES) * np.average(normalized, axis=0, weights=SHARES)


def qfedavg(deltas, q=2.0, lipschitz=10.0):
    total = estimate = 0.0
    for number, delta in enumerate(deltas):
        loss = site_metrics(number)["loss"] + 1e-10
        gradient = -lipschitz * delta
        total += loss**q * gradient
        estimate += q * loss ** (q - 1) * np.linalg.norm(gradient) ** 2 + lipschitz * loss**q
    return -total / estimate


def geometric_median(deltas):
    norms = np.linalg.norm(deltas, axis=1, keepdims=True)
    radius = np.median(np.repeat(norms, range(1, 6)))
    point = np.average(deltas * np.minimum(1, radius / norms), axis=0, weights=SHARES)
    for _ in range(10):
        point = np.average(deltas, axis=0, weights=SHARES / np.linalg.norm(deltas - point, axis=1))
    return point


def sign_election(deltas):
    agrees = np.sign(deltas) == np.sign(np.average(deltas, axis=0, weights=SHARES))
    return np.average(deltas, axis=0, weights=agrees * SHARES[:, None])


@pytest.mark.parametrize("content", ["Deltas", "Weights"])
@pytest.mark.parametrize("reference", [fednova, qfedavg, geometric_median, sign_election])
@pytest.mark.slow
def test_example_matches_a_whole_model_reference(bucket, deploy, reference, content):
    parameters = {"q": 2.0} if reference is qfedavg else {}
    function = deploy(EXAMPLES / f"{reference.__name__}.py", **parameters)
    deltas = np.array([flat(update) for update in fill(bucket, deltas=content == "Deltas")])
    if content == "Weights":
        deltas -= flat(model(0))

    assert finish(bucket, custom_spec(function, updates_content=content)).succeeded

    assert_step(bucket, reference(deltas))
    assert document(bucket)["method"]["custom"] == function.to_document()


@pytest.mark.parametrize("patch", [{}, {"output_patch": "Int4"}])
@pytest.mark.slow
def test_bits_do_not_depend_on_the_partitioning(bucket, deploy, patch):
    function = deploy(EVERYTHING)
    fill(bucket, sites=9, rows=601, encoding="int8" if patch else None)
    results = set()
    shards = set()
    for name, changes, tuning in every_cut():
        changes |= {"output_key": f"{name}.safetensors", "output_statePrefix": f"{name}/"}
        wanted = custom_spec(function, **changes, **patch)
        assert finish(bucket, wanted, tuning=tuning).succeeded
        keys = [wanted.output.key, *wanted.state_keys(f"{name}/").values()]
        results.add(tuple(flat(output_tensors(bucket, key)).tobytes() for key in keys))
        shards.add(len(document(bucket, f"{keys[0]}.manifest.json")["plan"]["shards"]))
    assert len(results) == 1
    assert len(shards) > 1


def test_state_and_round_reach_the_next_round(bucket, deploy):
    function = deploy("""
        def method(deltas, shares, state, round):
            step = state[0] * round + state[1]
            state[0] += shares @ deltas
            state[1] = 0.25
            return step
    """)
    mean = SHARES @ [flat(update) for update in fill(bucket)]
    assert finish(bucket, custom_spec(function)).succeeded
    assert_step(bucket, 0.0)

    before = {"base": {"key": OUTPUT}, "state": {"prefix": STATE}}
    outputs = {"output_key": "2.safetensors", "output_statePrefix": "state/2/"}
    assert finish(bucket, custom_spec(replace(function, round=2), before, **outputs)).succeeded
    assert_step(bucket, mean.astype("f4").astype("f8") * 2 + 0.25, "2.safetensors", OUTPUT)


def test_compressed_round_passes_decoded_deltas_and_writes_a_patch(bucket, deploy):
    function = deploy("def method(deltas, sites):\n    return deltas[sites.index('site-3')]")
    updates = fill(bucket, encoding="int4")

    assert finish(bucket, custom_spec(function, output_patch="Int8")).succeeded

    step = decoded(decoded(updates[3]["layer.weight"], "int4"), "int8")
    expected = (model(0)["layer.weight"] + step).astype("f4")
    assert output_tensors(bucket)["layer.weight"].tobytes() == expected.tobytes()
    assert rebuilt(bucket) == bucket.get(OUTPUT)


@pytest.mark.parametrize("buffers", [{}, {"buffers": []}])
def test_integers_and_statistics_get_the_weighted_mean(bucket, deploy, buffers):
    function = deploy("def method(deltas):\n    return deltas[0]")
    variances = [update["norm.running_var"] for update in fill(bucket, deltas=False)]

    assert finish(bucket, custom_spec(function, buffers, updates_content="Weights")).succeeded

    found = output_tensors(bucket)
    assert found["count"].tolist() == [37]
    expected = variances[0] if buffers else SHARES @ variances
    np.testing.assert_allclose(found["norm.running_var"], expected, rtol=1e-7)


def test_excluded_tensors_keep_the_base_and_stay_out_of_gram(bucket, deploy):
    function = deploy("def method(deltas, gram):\n    return 0 * deltas[0] + gram[1, 2]")
    heads = [update["head.weight"] for update in fill(bucket)]

    wanted = custom_spec(function, updates_tensors={"exclude": ["layer.*"]})
    assert finish(bucket, wanted).succeeded

    assert_step(bucket, np.r_[np.zeros(30_100), np.full(77, heads[1] @ heads[2])])


@pytest.mark.parametrize("dtype", [np.float16, ml_dtypes.bfloat16])
def test_16_bit_models_are_subtracted_in_float64(bucket, deploy, dtype):
    function = deploy("def method(deltas):\n    return deltas[1]")
    models = np.random.default_rng(0).standard_normal((3, 1000)).astype(dtype)
    bucket.put(BASE, encoded_update({"w": models[2]}, metadata={}))
    for number in range(2):
        put_update(bucket, number, {"w": models[number]}, deltas=False)
    assert finish(bucket, custom_spec(function, updates_content="Weights")).succeeded
    assert bucket.get(OUTPUT).endswith(models[1].tobytes())


def test_gram_loses_a_site_that_only_the_last_pass_rejects(bucket, deploy):
    function = deploy("def method(deltas, gram):\n    return gram[-1] @ deltas")
    deltas = np.array([flat(update) for update in fill(bucket)])[[0, 2, 3, 4]]
    diverged = model(6)
    diverged["norm.running_var"][0] = np.nan  # no measurement reads a statistic
    put_update(bucket, 1, diverged)
    assert finish(bucket, custom_spec(function)).succeeded
    assert_step(bucket, deltas @ deltas[-1] @ deltas)


def test_single_site_has_a_gram(bucket, deploy):
    function = deploy("def method(deltas, gram):\n    return deltas[0] / gram[0, 0]")
    (delta,) = map(flat, fill(bucket, sites=1))
    assert finish(bucket, custom_spec(function, updates_minCount=1)).succeeded
    assert_step(bucket, delta / (delta @ delta))


@pytest.mark.parametrize("reference", [fednova, geometric_median])
def test_diverged_site_is_excluded_before_the_function_is_blamed(bucket, deploy, reference):
    function = deploy(EXAMPLES / f"{reference.__name__}.py")
    updates = fill(bucket)
    diverged = model(6)
    diverged["layer.weight"][-1, -1] = np.nan
    put_update(bucket, 5, diverged, metrics={})

    assert finish(bucket, custom_spec(function)).succeeded

    assert [row["key"] for row in document(bucket)["excluded"]] == [f"{PREFIX}site-5.safetensors"]
    assert_step(bucket, reference(np.array([flat(update) for update in updates])))


def test_shared_infinity_is_preserved_whatever_the_function_makes_of_it(bucket, deploy):
    function = deploy("def method(deltas):\n    return deltas[0] / deltas[1]")
    bucket.put(BASE, encoded_update({"mask": np.array([1, -np.inf], "f4")}, metadata={}))
    for number, value in enumerate((7, 3)):
        put_update(bucket, number, {"mask": np.array([value, -np.inf], "f4")}, deltas=False)
    assert finish(bucket, custom_spec(function, updates_content="Weights")).succeeded
    assert output_tensors(bucket)["mask"].tolist() == [4, -np.inf]


def test_function_may_overwrite_its_arguments(bucket, deploy):
    function = deploy("""
        def method(deltas, shares, sites, metrics, base, gram):
            step = shares @ deltas * metrics["steps"][0] * len(sites) * (gram[0, 0] > 0)
            for argument in (deltas, shares, metrics["steps"], base, gram):
                argument *= -2
            sites.clear()
            return step
    """)
    updates = fill(bucket)
    assert finish(bucket, custom_spec(function)).succeeded
    assert_step(bucket, SHARES @ [flat(update) for update in updates] * 15)


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("return deltas[99]", "IndexError at line 3"),
        ("raise SystemExit(0)", "SystemExit at line 3"),
        ("raise ValueError('a\\x1b[2Jb')", "a [2Jb"),
        (
            "return metrics['stpes'] @ deltas",
            "'stpes', such as 'site-0'. All reported: loss, steps",
        ),
        ("return np.empty(1 << 50)", "out of memory at line 3"),
        ("return deltas", "shape (5, 16384)"),
        ("return 1.0", "type float"),
        ("deltas.mean(axis=0)", "returned None"),
        ("return deltas[0] * 1j", "complex128"),
        ("return np.ma.masked_less(deltas, 0).max(axis=0)", ".filled(0)"),
        ("return np.sqrt(deltas[0])", "NaN or an infinity for tensor 'head.weight'"),
        ("state[1] /= 0; return deltas[0]", "NaN or an infinity"),
        ("return deltas[0] * 1e100", "tensor 'layer.weight'"),
        # Only made-up data exceeds the first limit, and only real data the second.
        ("return np.minimum(1, 1e3 / np.linalg.norm(deltas, axis=1)) @ deltas", "gram"),
        ("return deltas[0] * ((deltas > 0.01).sum() // 9)", "gram"),
    ],
)
@pytest.mark.slow
def test_mistake_fails_the_first_attempt_and_keeps_the_updates(bucket, deploy, body, expected):
    function = deploy(f"def method(deltas, metrics, state):\n    {body}\n", ("metrics", "state"))
    fill(bucket)
    shards = []

    failed = finish(bucket, custom_spec(function), lambda task, _number: shards.append(task.shard))

    assert failed.reason is Reason.CUSTOM_METHOD_FAILED
    assert "method in method.py" in failed.message
    assert expected in failed.message
    assert max(map(shards.count, shards)) == 1
    assert bucket.stat(OUTPUT) is None
    assert len(keys_under(bucket, PREFIX)) == 5
    assert finish(bucket, custom_spec(deploy(MEAN))).succeeded


@pytest.mark.parametrize(("error", "is_slight"), [(1e-12, True), (0.5, False)])
def test_slight_dependence_on_the_position_is_explained_as_rounding(deploy, error, is_slight):
    source = f"def method(deltas):\n    deltas[0, 0] *= 1 + {error}\n    return deltas[0]"
    with pytest.raises(ResourceError, match="mixes columns") as raised:
        deploy(source)
    assert ("np.where" in str(raised.value)) == is_slight


MOMENTUM = """
    def method(deltas, state{}):
        momentum, _ = state
        {}
        return momentum
"""


@pytest.mark.parametrize(
    ("arguments", "line"),
    [
        ("", "momentum[:] = 0.9 * momentum + deltas[0]"),
        ("", "momentum += deltas[0] > 5"),
        ("", "momentum = deltas[0]"),
        (", base", "momentum[:] = np.where(momentum == 0, base, momentum)"),
        (", round", "momentum += deltas[0] * (round == 10)"),
    ],
)
def test_state_may_change_rarely_or_be_unused(deploy, arguments, line):
    assert "state" in deploy(MOMENTUM.format(arguments, line)).needs


def test_killed_reducer_fails_the_first_attempt(bucket, deploy):
    fill(bucket)
    shards = []

    def kill(task, _number):
        shards.append(task.shard)
        raise OutOfMemory("killed")

    failed = finish(bucket, custom_spec(deploy(MEAN)), kill)
    assert failed.reason is Reason.CUSTOM_METHOD_FAILED
    assert "method in method.py" in failed.message
    assert max(map(shards.count, shards)) == 1


def test_file_with_another_digest_is_never_run(bucket, deploy, tmp_path):
    wanted = custom_spec(deploy(MEAN))
    fill(bucket)
    witness = tmp_path / "ran"
    edited = deploy(f"open({str(witness)!r}, 'w').close()\n{MEAN}", ("shares",))

    failed = finish(bucket, wanted)

    assert failed.reason is Reason.CUSTOM_METHOD_UNAVAILABLE
    assert edited.sha256 in failed.message
    assert not witness.exists()
    deploy(MEAN)
    assert finish(bucket, wanted).succeeded


def test_reducer_without_the_file_names_its_folder(bucket):
    fill(bucket)
    failed = finish(bucket, custom_spec(declare(EXAMPLES / "fednova.py", {}).function))
    assert failed.reason is Reason.CUSTOM_METHOD_UNAVAILABLE
    assert "custom_methods/fednova.py" in failed.message


def test_no_task_or_stored_document_carries_the_code(bucket, deploy):
    fill(bucket)
    seen = []

    def collect(task, _attempt):
        seen.append(task.to_json())
        seen.extend(map(bucket.get, keys_under(bucket, OUTPUT)))

    assert finish(bucket, custom_spec(deploy(MEAN)), collect).succeeded
    seen.append(bucket.get(f"{OUTPUT}.manifest.json"))
    assert sum(b"method.py" in body for body in seen) >= 3
    assert not any(b"shares @ deltas" in body for body in seen)
