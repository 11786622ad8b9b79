"""Counting of objects that belong to no update."""

import pytest

from gradsharding._coordinator.rounds.reading.candidates import describe_ignored, ignored


@pytest.mark.parametrize(
    ("keys", "counts"),
    [
        ([], {}),
        (["u/", "u/a/", "u/a.npy", "u/b.safetensors"], {}),
        (
            ["u/m-00001-of-00002.safetensors", "u/m.safetensors.index.json"],
            {},
        ),  # rejected, with a reason
        (
            ["u/a.pt", "u/b.PT", "u/c.npz", "u/d.gguf", "u/e.bin"],
            {".pt": 2, ".bin": 1, ".gguf": 1, ".npz": 1},
        ),
        (["u/a.Safetensors", "u/a.PT"], {".Safetensors": 1, ".pt": 1}),
        (["u/a.tar.gz", "u/a.npy.tmp"], {".gz": 1, ".tmp": 1}),
        (
            [
                "u/README",
                "u/.hidden",
                "u/a.b/c",
                "u/a.x\n",
                "u/a.\x1b[31m",
                "u/a.",
                "u/a." + "x" * 17,
            ],
            {"others": 7},
        ),
        (["u/a." + "x" * 16], {"." + "x" * 16: 1}),
        (["u/a", "u/a.pt", "u/b.pt"], {".pt": 2, "others": 1}),
    ],
)
def test_counted_by_suffix(keys, counts):
    assert ignored(keys) == counts
    assert list(ignored(keys)) == list(counts)


def test_suffix_count_is_limited():
    keys = [f"u/{i}.s{i:02}" for i in range(12)] + ["u/x.s11", "u/y.s11", "u/nothing"]
    counts = ignored(keys)
    assert len(counts) == 11
    assert counts.pop("others") == 3  # two suffixes, and the one without
    assert list(counts)[:2] == [".s11", ".s00"]
    assert sum(counts.values()) + 3 == len(keys)


def test_describe_ignored():
    assert describe_ignored({}) == ""
    assert describe_ignored({".pt": 2, "others": 1}) == "2 .pt, 1 others"
