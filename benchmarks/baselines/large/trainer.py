"""The stand-in for training under ``join``: change the last two bits of every BF16 weight.

    python trainer.py SEED MARKER [--link]

It streams the model, and writes shards if it got shards. It first creates the file ``MARKER``.
With ``--link``, the update consists of hard links to the unchanged shards, and takes no space.
"""

import json
import os
import shutil
import sys
from pathlib import Path

import numpy as np

_BLOCK_ELEMENTS = 1 << 20
_INDEX = "model.safetensors.index.json"


def train(source: Path, target: Path, metadata: dict[str, str], noise: np.ndarray) -> None:
    """Copy a safetensors file, with other metadata and with noise in its weights."""
    with source.open("rb") as model, target.open("wb") as update:
        header = json.loads(model.read(int.from_bytes(model.read(8), "little")))
        text = json.dumps(header | {"__metadata__": metadata}).encode()
        update.write(len(text).to_bytes(8, "little") + text)
        while block := model.read(noise.nbytes):
            weights = np.frombuffer(block, np.uint16)
            update.write(weights ^ noise[: len(weights)])


def main(seed: int, marker: Path, links: bool = False) -> None:
    """Write this round's update."""
    marker.touch()
    model = Path(os.environ["GRADSHARDING_MODEL"])
    update = Path(os.environ["GRADSHARDING_UPDATE"])
    generator = np.random.default_rng([seed, int(os.environ["GRADSHARDING_ROUND"])])
    noise = generator.integers(4, size=_BLOCK_ELEMENTS, dtype=np.uint16)
    if model.is_file():
        # Releases without shards cannot add the number of examples to an invited site's file.
        train(model, update, {"num_examples": "100"}, noise)
        return
    update.mkdir()
    for shard in model.glob("*.safetensors"):
        if links:
            (update / shard.name).hardlink_to(shard)
        else:
            train(shard, update / shard.name, {"format": "pt"}, noise)
    shutil.copy(model / _INDEX, update)


if __name__ == "__main__":
    main(int(sys.argv[1]), Path(sys.argv[2]), links="--link" in sys.argv)
