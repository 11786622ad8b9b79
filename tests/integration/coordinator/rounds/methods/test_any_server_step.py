"""Random models with a server optimizer: the round verifies, or fails before any invocation."""

import random

import pytest
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.processes import MIN_PART
from support.round_kit import OUTPUT, PREFIX, make_round, run
from support.server_step_rounds import BASE, METHODS, asked, assert_nothing, model, put
from support.sweeps import soak

from gradsharding._tools.verification.verify import verify

DTYPES = ("F64", "F32", "F16", "BF16", "I64", "U16", "U8", "I8", "BOOL")
REFUSED = {"BaseUnusable", "MethodNeedsMemory", "MethodRefusesDtype"}


def shape_of(choose):
    return choose.choice(
        [
            (),
            (0,),
            (3, 0, 2),
            (choose.randint(1, 50),),
            (choose.randint(1, 4000),),
            (choose.randint(1, 60), choose.randint(1, 90)),
            (20_000,),
        ]
    )


def go(layout, method, choose, left_out=(), **changes):
    """Run a round on this layout; return its result and the verification difference.

    Clients may omit the tensors in ``left_out``.
    """
    with MemoryStore(min_part=MIN_PART) as store:
        bucket = store.bucket("federation")
        base = model(0, layout=layout)
        put(bucket, BASE, base, choose.sample(list(base), len(base)))
        for i in range(choose.randint(1, 4)):
            update = model(i + 1, base, layout)
            for name in left_out:
                if choose.random() < 0.5:
                    del update[name]
            order = choose.sample(list(update), len(update))
            examples = choose.randint(1, 1000)
            content = changes.get("updates_content")
            put(bucket, f"{PREFIX}{i}.safetensors", update, order, examples, content)
        wanted = asked(method, updates_minCount=1, **changes)
        finished = run(make_round(bucket, wait=False, spec=wanted), InlinePlatform(bucket.origin))
        if finished.succeeded:
            return finished, verify(bucket, bucket, OUTPUT).difference
        assert_nothing(bucket)
        return finished, None


@pytest.mark.parametrize("seed", [*range(4), *map(soak, range(4, 24))])
def test_random_model_verifies_or_is_rejected(seed):
    choose = random.Random(seed)
    layout = {
        f"t{choose.randint(0, 99)}.{i}": (choose.choice(DTYPES), shape_of(choose))
        for i in range(choose.randint(1, 9))
    }
    finished, difference = go(
        layout,
        choose.choice(list(METHODS)),
        choose,
        updates_content=choose.choice(["Weights", "Deltas"]),
        function_shards=choose.choice([1, 2, 5, 8]),
        function_memoryMiB=choose.choice([128, 256]),
    )
    assert finished.succeeded or finished.reason in REFUSED, finished
    assert difference is None


@pytest.mark.parametrize("seed", [*range(3), *map(soak, range(3, 16))])
def test_random_selection_verifies(seed):
    choose = random.Random(seed)
    layout = {f"t{i}": (choose.choice(DTYPES), shape_of(choose)) for i in range(12)}
    layout["always"] = ("F32", (5,))
    left_out = [name for name in layout if name != "always" and choose.random() < 0.4]
    finished, difference = go(
        layout,
        choose.choice(list(METHODS)),
        choose,
        left_out,
        updates_tensors={"exclude": [*left_out, "nobody"]},
        function_shards=choose.choice([1, 2, 5, 8]),
    )
    assert finished.succeeded, finished
    assert difference is None


@pytest.mark.parametrize("method", METHODS)
def test_rejects_model_with_only_empty_floats(method):
    """Its state would be empty, so no round could start from it."""
    layout = {"ids": ("I64", (40,)), "lost": ("F32", (0,)), "part": ("BF16", (3, 0))}
    finished, _ = go(layout, method, random.Random(0))
    assert finished.reason == "MethodRefusesDtype"
    assert "non-empty floating-point" in finished.message
