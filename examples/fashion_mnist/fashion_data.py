"""Load Fashion-MNIST and divide it among sites. Run this file to download the data.

Fashion-MNIST is by Han Xiao, Kashif Rasul and Roland Vollgraf of Zalando Research, under the MIT
license: https://github.com/zalandoresearch/fashion-mnist
"""

from __future__ import annotations

import argparse
import gzip
import hashlib
import http.client
import urllib.request
import zlib
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import numpy as np

if TYPE_CHECKING:
    from numpy.typing import NDArray

    Examples = tuple[NDArray[np.uint8], NDArray[np.int64]]

DEBIAN_FOLDER = Path("/usr/share/datasets/fashion-mnist")
AUTHORS_URL = "https://raw.githubusercontent.com/zalandoresearch/fashion-mnist/master/data/fashion"

# The digests are of the unpacked files, because Debian compresses them differently.
SHA256 = {
    "t10k-images-idx3-ubyte.gz": "5b4141f0afbad91edebe8549f8fcffe087ea10ca49f1dbef5c9a5cd8815ce37b",
    "t10k-labels-idx1-ubyte.gz": "0402a96d92fd2663957122ceb108a494c5af83dab82d92729df917d7dec38c34",
    "train-images-idx3-ubyte.gz": "c59f468a2f672dc815687fe0f83887768d799fd8a3f3276145d20f83aa44d888",
    "train-labels-idx1-ubyte.gz": "bad3541b69d912435c50bb6ba87bec294ff4f6a2e1246121d8633921760443d9",
}
SPLITS = ("iid", "two-class")
MIN_EXAMPLES = 10
MAX_DRAWS = 1000


def load(part: Literal["train", "test"], folder: Path = DEBIAN_FOLDER) -> Examples:
    """Return the images, each of 28 x 28 bytes, and their labels from 0 to 9."""
    prefix = {"train": "train", "test": "t10k"}[part]
    pixels = _read(folder / f"{prefix}-images-idx3-ubyte.gz")
    classes = _read(folder / f"{prefix}-labels-idx1-ubyte.gz")
    # The offsets skip the headers of the IDX format.
    images = np.frombuffer(pixels, np.uint8, offset=16).reshape(-1, 28, 28)
    labels = np.frombuffer(classes, np.uint8, offset=8).astype(np.int64)
    return images, labels


def equal_shares(examples: Examples, sites: int, split: str, seed: int) -> list[Examples]:
    """Cut the examples into equal pieces, and give each site two at random.

    The ``two-class`` split sorts them by class first. With 100 sites, each piece then has one class.
    """
    images, labels = examples
    random = np.random.default_rng(seed)
    order = random.permutation(len(labels))
    if split == "two-class":
        order = order[np.argsort(labels[order], kind="stable")]
    pieces = np.array_split(order, 2 * sites)
    shares = []
    for first, second in random.permutation(2 * sites).reshape(sites, 2):
        own = np.concatenate([pieces[first], pieces[second]])
        shares.append((images[own], labels[own]))
    return shares


def dirichlet_split(
    labels: NDArray[np.int64], sites: int, alpha: float, seed: int
) -> list[NDArray[np.intp]]:
    """Return the indices of each site's examples. A lower ``alpha`` makes the sites differ more.

    The rules are NIID-Bench's. Each class is divided in shares from a Dirichlet distribution, among
    the sites that still hold less than an equal part of the data. A split that leaves a site almost
    empty is drawn again.
    """
    random = np.random.default_rng(seed)
    for _ in range(MAX_DRAWS):
        owners = np.empty_like(labels)
        sizes = np.zeros(sites, np.int64)
        for label in np.unique(labels):
            examples = random.permutation(np.flatnonzero(labels == label))
            open_sites = np.flatnonzero(sizes < len(labels) / sites)
            shares = random.dirichlet([alpha] * len(open_sites))
            ends = (shares.cumsum() * len(examples)).astype(int)
            for site, taken in zip(open_sites, np.split(examples, ends[:-1]), strict=True):
                owners[taken] = site
                sizes[site] += len(taken)
        if sizes.min() >= MIN_EXAMPLES:
            return [np.flatnonzero(owners == site) for site in range(sites)]
    raise SystemExit(
        f"Found no split with alpha {alpha} that gives each of {sites} sites {MIN_EXAMPLES} "
        "examples. Use fewer sites or a higher alpha."
    )


def download(folder: Path, url: str = AUTHORS_URL) -> None:
    """Fetch the four files into ``folder``. A file is saved only if its digest is right."""
    folder.mkdir(parents=True, exist_ok=True)
    for name, digest in SHA256.items():
        source = f"{url}/{name}"
        try:
            with urllib.request.urlopen(source, timeout=60) as response:
                packed = response.read()
        except (OSError, http.client.HTTPException) as error:
            raise SystemExit(
                f"Cannot download {source}: {error}. Try again, or copy the files to {folder}."
            ) from None
        _unpack(packed, digest, source)
        (folder / name).write_bytes(packed)


def _read(file: Path) -> bytes:
    if not file.is_file():
        raise SystemExit(
            f"{file} is missing. Install Debian's dataset-fashion-mnist, or download the data with "
            f"`python {__file__} FOLDER` and pass `--data FOLDER`."
        )
    return _unpack(file.read_bytes(), SHA256[file.name], str(file))


def _unpack(packed: bytes, digest: str, source: str) -> bytes:
    try:
        content = gzip.decompress(packed)
    except (OSError, EOFError, zlib.error) as error:
        raise SystemExit(f"{source} is damaged: {error}. Download it again.") from None
    # MNIST has the same file names and shapes, so only the digest tells the two apart.
    if hashlib.sha256(content).hexdigest() != digest:
        raise SystemExit(f"{source} does not have Fashion-MNIST's SHA-256. Download it again.")
    return content


if __name__ == "__main__":
    parser = argparse.ArgumentParser(description="Download Fashion-MNIST from its authors.")
    parser.add_argument("folder", type=Path, help="where to save the four files")
    download(parser.parse_args().folder)
