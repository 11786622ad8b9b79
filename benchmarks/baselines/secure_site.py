"""One site of ``suites/secure``: takes part in a round for each command on its standard input.

    python secure_site.py INDEX MIB OPTIONS_OF_FEDERATION_AS_JSON

``train ROUND`` generates the weights, ``upload`` takes part with them, and ``drop`` only enters the
round. Each command prints the CPU seconds that it took.
"""

from __future__ import annotations

import json
import sys
import time

from secure_updates import tensor, tensor_name

from gradsharding.client import Federation


def main(index: int, mib: int, options: dict[str, str]) -> None:
    """Serve commands until the input ends."""
    federation, weights = Federation(**options), {}
    for command, *arguments in map(str.split, sys.stdin):
        started = time.process_time()
        if command == "train":
            weights = {tensor_name(i): tensor(int(arguments[0]), index, i) for i in range(mib)}
        else:
            federation.wait()
        if command == "upload":
            federation.download(f"model-{index}.safetensors")
            federation.upload(weights, num_examples=1)
        print(time.process_time() - started, flush=True)


if __name__ == "__main__":
    main(int(sys.argv[1]), int(sys.argv[2]), json.loads(sys.argv[3]))
