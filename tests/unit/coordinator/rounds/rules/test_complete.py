"""Completing the files of a split output."""

from collections import Counter

import numpy as np
import pytest
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.round_kit import PREFIX, checkpoint, keys_under, make_round, run
from support.split_rounds import FILES, FOLDER, asked, fill


def count_listings(files):
    """Run a round with this many output files, and count how often it lists them."""
    values = {f"layer.{number:02}": np.full(9, number, np.float32) for number in range(files)}
    listings = Counter()
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        for site in ("a", "b"):
            for name, body in checkpoint(values, files=files).items():
                bucket.put(f"{PREFIX}{site}/{name}", body)
        store.before = lambda op, prefix: listings.update([prefix] if op == "list" else [])
        round_ = make_round(bucket, wait=False, spec=asked())
        assert run(round_, InlinePlatform(bucket.origin)).succeeded
    return listings[round_.context.keys.files]


def test_listings_of_the_output_do_not_grow_with_its_files():
    assert 0 < count_listings(12) == count_listings(2)


@pytest.mark.parametrize("foreign", [FILES[2], f"{FOLDER}model-00001-of-00007.safetensors"])
def test_file_that_another_writer_adds_meanwhile_fails_the_round(foreign):
    with MemoryStore(min_part=4096, atomic_complete=False) as store:
        bucket = store.bucket("federation")
        fill(bucket)

        def add_foreign_file(key, _upload):
            if key == FILES[1]:
                bucket.put(foreign, b"somebody's")

        store.on_complete = add_foreign_file
        finished = run(make_round(bucket, wait=False, spec=asked()), InlinePlatform(bucket.origin))
        assert finished.reason == "OutputExists"
        assert foreign in finished.message
        assert bucket.get(foreign) == b"somebody's"
        assert keys_under(bucket, f"{FOLDER}model-") == [foreign]
