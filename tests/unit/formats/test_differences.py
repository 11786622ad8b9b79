"""Messages that describe how an update's tensors differ from the expected ones."""

import re

import pytest

from gradsharding.formats.differences import difference

W = ("w", "F32", (4, 2))
V = ("v", "F32", (3,))
MODEL = [W, V, ("n.k", "BF16", (2, 3, 4)), ("n.s", "I64", ())]


def renamed(how, model=MODEL):
    return [(how(name), dtype, shape) for name, dtype, shape in model]


def layers(count, prefix="layer", dtype="F32", shape=(2,)):
    return [(f"{prefix}{i}", dtype, shape) for i in range(count)]


def values(clause):
    """Extract the names, shapes, dtypes and counts from a clause, dropping its wording."""
    return " ".join(re.findall(r"'[^']*'|\[[^]]*]|\b[A-Z]*[0-9]+\b", clause))


@pytest.mark.parametrize(("actual", "expected"), [(MODEL, MODEL), (MODEL[::-1], MODEL), ([], [])])
def test_same_tensors_in_any_order_have_no_difference(actual, expected):
    assert difference(actual, expected) is None


@pytest.mark.parametrize(
    ("actual", "expected", "clauses"),
    [
        (
            renamed("_orig_mod.{}".format),
            MODEL,
            {
                "unexpected.*prefix": (
                    "'_orig_mod.' 4 '_orig_mod.w' 'w' '_orig_mod.v' 'v' '_orig_mod.n.k' 'n.k' 1"
                )
            },
        ),
        (
            MODEL,
            renamed("any/".__add__),
            {"missing.*prefix": "'any/' 4 'w' 'any/w' 'v' 'any/v' 'n.k' 'any/n.k' 1"},
        ),
        (
            [W, V, ("module.n.k", *MODEL[2][1:]), ("module.n.s", *MODEL[3][1:])],
            MODEL,
            {"unexpected.*prefix": "'module.' 2 4 'module.n.k' 'n.k' 'module.n.s' 'n.s'"},
        ),
        (
            [("n._orig_mod.a", "F32", (1,)), ("m._orig_mod.a", "F32", (1,))],
            [("n.a", "F32", (1,)), ("m.a", "F32", (1,))],
            {"unexpected wrapper": "'_orig_mod.' 2 'n._orig_mod.a' 'n.a' 'm._orig_mod.a' 'm.a'"},
        ),
        (
            [("n.a", "F32", (1,)), ("m.a", "F32", (1,))],
            [("n.module.a", "F32", (1,)), ("m.module.a", "F32", (1,))],
            {"missing wrapper": "'module.' 2 'n.a' 'n.module.a' 'm.a' 'm.module.a'"},
        ),
        (
            [("_orig_mod.w", "F16", (4, 2))],
            [W],
            {"unexpected.*prefix": "'_orig_mod.' '_orig_mod.w' 'w'", "dtype": "F16 F32 'w'"},
        ),
        ([W], [W, V], {"missing": "1 2 'v'"}),
        ([W, V], [W], {"unexpected": "1 'v'"}),
        ([], layers(3), {"missing": "3 'layer0' 'layer1' 'layer2'"}),
        (layers(1), layers(200), {"missing": "199 200 'layer1' 'layer2' 'layer3' 196"}),
        ([("x", "F32", (4, 2)), V], [W, V], {"missing": "1 2 'w'", "unexpected": "1 'x'"}),
        (layers(5, "b"), layers(5, "a"), {"missing": "5 'a0' 'a1' 3", "unexpected": "5 'b0' 4"}),
        ([("w", "F32", (2, 4)), V], [W, V], {"transposed": "1 2 'w' [2, 4] [4, 2]"}),
        ([("w", "F32", (8,)), V], [W, V], {"shape mismatch": "1 2 'w' [8] [4, 2]"}),
        (
            [("k", "F32", (4, 3, 2)), ("w", "F32", (1, 8))],
            [("k", "F32", (2, 3, 4)), ("w", "F32", (4, 2))],
            {
                "transposed": "1 2 'k' [4, 3, 2] [2, 3, 4]",
                "shape mismatch": "1 2 'w' [1, 8] [4, 2]",
            },
        ),
        (
            layers(200, dtype="F16"),
            layers(200),
            {"dtype": "F16 F32 200 'layer0' 'layer1' 'layer2' 197"},
        ),
        ([W, ("v", "I32", (3,))], [W, V], {"dtype": "I32 F32 1 2 'v'"}),
        ([("w", "F16", (4, 2)), ("v", "I8", (3,))], [W, V], {"dtype": "2 'w' F16 F32 'v' I8 F32"}),
        ([("w\n", *W[1:])], [W], {"missing": "'w'", "unexpected": r"1 'w\n'"}),
        # Only the first name has the prefix, so this is not a renaming.
        (
            [("p.a", "F32", ()), ("p.c", "F32", ())],
            [("a", "F32", ()), ("b", "F32", ())],
            {"missing": "2 'a' 'b'", "unexpected": "2 'p.a' 1"},
        ),
    ],
)
def test_message_gives_kind_count_and_examples(actual, expected, clauses):
    found = difference(actual, expected).split("; ")
    for clause, (keyword, wanted) in zip(found, clauses.items(), strict=True):
        assert re.search(keyword, clause)
        assert values(clause) == wanted


@pytest.mark.parametrize("count", [1, 7])
def test_message_length_is_bounded(count):
    actual = layers(count, "x" * 10_000, shape=(1,) * 64)
    for expected in (
        layers(count, "y" * 10_000),
        layers(count, "x" * 10_000),
        layers(count, "x" * 9_000),
    ):
        assert len(difference(actual, expected)) < 800
