"""Collect and plan a round of Kimi-K2 folders, each split differently, and print its memory.

The files have their real headers and sizes, but no data. The argument is the number of sites. This
is a program, because peak memory is a property of a process.
"""

import json
import sys
import time
import zlib
from concurrent.futures import ThreadPoolExecutor, wait
from dataclasses import replace

from support.hostile_rounds import parser_mib, resident_mib
from support.memory_store import MemoryStore
from support.real_models import INDEX, data_bytes, file_start, kimi_k2
from support.round_kit import PREFIX, spec

from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._coordinator.rounds.collection.propose import propose
from gradsharding._shared.allocator import release_large_blocks

FILE_GB = (5, 34, 50, *range(6, 30))


class Body:
    """An object of ``size`` bytes that has spaces after its front. It takes little memory."""

    def __init__(self, front, size):
        self._packed = zlib.compress(front, 1)
        self._size = size

    def __len__(self):
        return self._size

    def __getitem__(self, span):
        return zlib.decompress(self._packed)[span].ljust(span.stop - (span.start or 0))


def sorted_by_name(header):
    """Reorder a file's tensors as the safetensors library does."""
    entries = {}
    position = 0
    for name, entry in sorted(header.items()):
        start, end = entry["data_offsets"]
        entries[name] = entry | {"data_offsets": [position, position + end - start]}
        position += end - start
    return entries


def folder(model, file_gb, *, is_sorted=True):
    """Return the objects of a model that is saved in files of this size, by name."""
    checkpoint = replace(model, max_file_bytes=file_gb * 10**9)
    index = json.dumps(json.loads(checkpoint.index(10)), indent=2).encode()
    bodies = {INDEX: Body(index, len(index))}
    for name, header in checkpoint.files.items():
        front = file_start(sorted_by_name(header) if is_sorted else header)
        bodies[name] = Body(front, len(front) + data_bytes(header))
    return bodies


def measure(folders):
    """Return the accepted sites, and the memory that the round has added at its peak."""
    release_large_blocks()
    count = len(folders)
    wanted = spec(
        updates_maxCount=count,
        function={"memoryMiB": 2048, "shards": 1000, "timeoutSeconds": 900},
    )
    with MemoryStore() as store, ThreadPoolExecutor(1) as pool:
        bucket = store.bucket("federation")
        for site, bodies in enumerate(folders):
            for name, body in bodies.items():
                store.write(bucket.name, f"{PREFIX}{site:02}/{name}", body, f"etag{site}", {})
        collector = Collector.of(bucket, wanted)
        before = resident_mib("self")
        started = time.process_time()

        def plan():
            collected = collector.collect()
            digest = propose(wanted, "uid", collected).digest if collected.accepted else None
            return {"accepted": len(collected.accepted), "digest": digest}

        result = pool.submit(plan)
        peak = 0
        while wait([result], timeout=0.01).not_done:
            peak = max(peak, resident_mib("self") - before + parser_mib())
    return result.result() | {"peak MiB": peak, "CPU seconds": round(time.process_time() - started)}


if __name__ == "__main__":
    kimi = kimi_k2()
    print(json.dumps(measure([folder(kimi, size) for size in FILE_GB[: int(sys.argv[1])]])))
