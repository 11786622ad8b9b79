"""Cases that test_jax.py runs in the JAX environment: every function named ``case_*``."""

import dataclasses
import json
import re
import sys
import warnings
from pathlib import Path

import jax
import jax.numpy as jnp
import numpy as np
import safetensors.numpy

from gradsharding.errors import UpdateError
from gradsharding.jax import load_aggregate, save_update


@jax.tree_util.register_dataclass
@dataclasses.dataclass
class Dense:
    kernel: jax.Array
    bias: jax.Array


def rejected(pattern, function, *arguments, **options):
    try:
        function(*arguments, **options)
    except UpdateError as error:
        message = str(error)
    else:
        raise AssertionError(f"no UpdateError matching {pattern!r}")
    assert re.search(pattern, message), message


def same(one, other):
    """Assert equal structure, dtypes and values."""
    assert jax.tree.structure(one) == jax.tree.structure(other)
    for mine, theirs in zip(jax.tree.leaves(one), jax.tree.leaves(other), strict=True):
        assert type(mine) is type(theirs)
        if hasattr(mine, "dtype"):
            assert mine.dtype == theirs.dtype
        np.testing.assert_array_equal(mine, theirs)


def zero(leaf):
    if hasattr(leaf, "dtype"):
        return (leaf * 0).astype(leaf.dtype)
    return leaf if callable(leaf) else type(leaf)(0)


def case_metrics_accept_arrays(folder):
    metrics = {"loss": jnp.array(0.25, jnp.bfloat16)}
    path = save_update(jnp.ones(2), folder / "a.safetensors", num_examples=1, metrics=metrics)
    with safetensors.safe_open(path, "np") as file:
        assert file.metadata()["gradsharding.metrics"] == '{"loss":0.25}'


def case_round_trip_of_every_dtype(folder):
    names = ["float32", "float16", "bfloat16", "int32", "int8", "uint8", "bool"]
    base = jnp.arange(24).reshape(4, 6)
    tree = {
        "dtypes": {name: base.astype(name) for name in names},
        "layers": [Dense(base.T.astype(float), jnp.ones(4)), None, (jnp.zeros((0, 3)),)],
        "scalar": jnp.asarray(2.5, jnp.bfloat16),
        "step": 3,
        "rate": 0.5,
        "numpy": np.arange(3),
        "activation": jax.nn.relu,
    }
    for chunk in (1, 40, 1 << 20):
        file = save_update(tree, folder / "u.safetensors", num_examples=7, chunk_bytes=chunk)
        got = safetensors.numpy.load_file(file)
        assert set(got) == {
            *(f"dtypes.{name}" for name in names),
            *("layers.0.kernel", "layers.0.bias", "layers.2.0", "scalar", "step", "rate", "numpy"),
        }
        assert got["dtypes.bfloat16"].dtype.name == "bfloat16"
        np.testing.assert_array_equal(got["layers.0.kernel"], tree["layers"][0].kernel)
        same(load_aggregate(jax.tree.map(zero, tree), file), tree)


def case_single_array_is_a_tree(folder):
    file = save_update(jnp.ones(3), folder / "u.safetensors", num_examples=1)
    assert set(safetensors.numpy.load_file(file)) == {"array"}
    same(load_aggregate(jnp.zeros(3), file), jnp.ones(3))


def case_patterns(folder):
    tree = {"dense": Dense(jnp.ones((2, 3)), jnp.ones(3)), "rng": jax.random.key(0)}
    file = save_update(
        tree, folder / "u.safetensors", num_examples=1, include=["dense.*"], exclude=["*.bias"]
    )
    assert set(safetensors.numpy.load_file(file)) == {"dense.kernel"}
    rejected("missing.*'dense.bias', 'rng'", load_aggregate, tree, file)
    other = {"dense": Dense(jnp.zeros((2, 3)), jnp.zeros(3)), "rng": tree["rng"]}
    with warnings.catch_warnings(record=True, action="always") as caught:
        got = load_aggregate(other, file, strict=False)
    assert [one.message.code for one in caught] == ["PartialLoad"]
    same(got["dense"], Dense(jnp.ones((2, 3)), jnp.zeros(3)))
    assert got["rng"] is tree["rng"]


def case_deltas(folder):
    before = {"w": jnp.arange(35, dtype=jnp.bfloat16).reshape(7, 5), "steps": jnp.asarray(4)}
    after = {"w": before["w"] * 3 + 0.25, "steps": jnp.asarray(9)}
    base = save_update(before, folder / "base.safetensors", num_examples=1)
    delta = save_update(
        after, folder / "d.safetensors", num_examples=1, as_delta=base, chunk_bytes=20
    )
    same(
        {"w": after["w"] - before["w"], "steps": after["steps"]},
        jax.tree.map(jnp.asarray, safetensors.numpy.load_file(delta)),
    )
    got = load_aggregate(before, delta, as_delta=True)
    same(got, {"w": before["w"] + (after["w"] - before["w"]), "steps": after["steps"]})
    rejected(r"'w'.*\[3\]", save_update, {"w": jnp.ones(3)}, base, num_examples=1, as_delta=base)


def case_unregistered_container_is_named(folder):
    @dataclasses.dataclass
    class Unregistered:
        kernel: jax.Array

    tree = {"w": jnp.ones(2), "head": Unregistered(jnp.ones(2)), "activation": jax.nn.relu}
    file = folder / "u.safetensors"
    rejected("'head'", save_update, tree, file, num_examples=None)
    save_update(tree, file, num_examples=None, content="Deltas", exclude=["head"])
    rejected("Deltas", load_aggregate, tree, file)


def case_arrays_stay_on_their_devices(folder):
    first, second = jax.devices()
    mesh = jax.sharding.Mesh([first, second], ("data",))
    halves = jax.sharding.NamedSharding(mesh, jax.sharding.PartitionSpec("data"))
    tree = {
        "anywhere": jnp.ones(4),
        "second": jax.device_put(jnp.ones(4), second),
        "both": jax.device_put(jnp.arange(8.0).reshape(4, 2), halves),
    }
    file = save_update(tree, folder / "u.safetensors", num_examples=1, chunk_bytes=8)
    got = load_aggregate(tree, file)
    same(got, tree)
    assert {name: one.sharding for name, one in got.items()} == {
        name: one.sharding for name, one in tree.items()
    }
    got["anywhere"] + got["second"]  # raises if both are committed to different devices


def case_unsupported_leaves_are_rejected(folder):
    file = folder / "u.safetensors"
    float0 = jax.grad(lambda x: x * 1.0, allow_int=True)(3)
    for pattern, leaf in {
        "'w'.*float0": float0,
        "'w'.*PRNG": jax.random.key(0),
        "int4.*'w'": jnp.ones(3, jnp.int4),
        "complex64.*'w'": jnp.ones(3, jnp.complex64),
        "no tensors": "a text",
    }.items():
        rejected(pattern, save_update, {"w": leaf}, file, num_examples=1)
        save_update({"w": leaf, "x": jnp.ones(1)}, file, num_examples=1, exclude=["w"])
        file.unlink()
    assert not list(folder.iterdir())


def case_encoded_deltas(folder):
    for dtype in (jnp.float32, jnp.bfloat16):
        start, trained = (
            Dense(
                jax.random.uniform(jax.random.key(seed), (70, 70), dtype), jnp.full(3, seed, dtype)
            )
            for seed in (0, 1)
        )
        base = save_update(start, folder / "base.safetensors", num_examples=1)
        for encoding, error in (("bf16", 0.01), ("int8", 0.01), ("int4", 0.08)):
            options = {"num_examples": 1, "as_delta": base, "encoding": encoding}
            path = save_update(trained, folder / "u.safetensors", chunk_bytes=999, **options)
            if (dtype, encoding) != (jnp.bfloat16, "bf16"):
                assert path.stat().st_size < 0.6 * base.stat().st_size
            got = load_aggregate(start, path, as_delta=True)
            assert jnp.abs(got.kernel - trained.kernel).max() < error
            same(got.bias, trained.bias)
    rejected("as_delta", save_update, trained, path, num_examples=1, encoding="int8")


if __name__ == "__main__":
    warnings.simplefilter("error")
    jax.config.update("jax_num_cpu_devices", 2)
    folder, ran = Path(sys.argv[1]), []
    for name, case in list(globals().items()):
        if name.startswith("case_"):
            (folder / name).mkdir()
            case(folder / name)
            ran.append(name)
    print(json.dumps(ran))
