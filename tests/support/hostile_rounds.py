"""Collect one round per argument, all at once, and print the memory that this took.

An argument names the function of ``hostile_documents`` that makes the upload of site a. Sites b
and c are honest. This is a program, because peak memory is a property of a process.
"""

import json
import re
import sys
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import suppress
from functools import cache
from pathlib import Path

from support import hostile_documents
from support.memory_store import MemoryStore

from gradsharding._coordinator.rounds.checks.expected_model import ExpectedModel
from gradsharding._coordinator.rounds.collection.collect import Collector, UpdateRules
from gradsharding._coordinator.rounds.reading import header_worker
from gradsharding._shared.allocator import release_large_blocks


@cache
def upload(name):
    return getattr(hostile_documents, name)()


def collector(bucket, name):
    for key in ("model", "u/b", "u/c"):
        bucket.put(f"{key}.safetensors", hostile_documents.update_file())
    for suffix, body in upload(name).items():
        bucket.put(f"u/a{suffix}", body)
    rules = UpdateRules(expected=ExpectedModel(bucket, "model.safetensors"))
    return Collector(bucket, "u/", "Uniform", rules)


def resident_mib(process):
    status = Path(f"/proc/{process}/status").read_text(encoding="utf-8")
    return int(re.search(r"VmRSS:\s*(\d+)", status)[1]) // 1024


def parser_mib():
    with suppress(AttributeError, OSError, TypeError):  # it has not started, or has just ended
        return resident_mib(header_worker._process._child.pid)
    return 0


def main(names):
    release_large_blocks()
    with MemoryStore() as store, ThreadPoolExecutor(len(names)) as pool:
        rounds = [collector(store.bucket(f"b{number}"), name) for number, name in enumerate(names)]
        before = resident_mib("self")
        results = [pool.submit(round_.collect) for round_ in rounds]
        peak = 0
        while wait(results, timeout=0.005).not_done:
            runner = resident_mib("self") - before
            peak = max(peak, runner + parser_mib())
    accepted = [[entry.update.key for entry in result.result().accepted] for result in results]
    print(json.dumps({"peak MiB": peak, "accepted": accepted}))


if __name__ == "__main__":
    main(sys.argv[1:])
