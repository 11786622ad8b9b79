"""Check how the Fashion-MNIST example reads, downloads and splits its data."""

import gzip
import runpy
import threading
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
from support.servers import HttpServer

SCRIPT = Path(__file__).parents[2] / "examples/fashion_mnist/fashion_data.py"
fashion_data = SimpleNamespace(**runpy.run_path(str(SCRIPT)))
LABELS = np.arange(6000) % 10
IMAGES = "t10k-images-idx3-ubyte.gz"


@contextmanager
def serving(folder):
    handler = partial(SimpleHTTPRequestHandler, directory=folder)
    with HttpServer(("127.0.0.1", 0), handler) as server:
        thread = threading.Thread(target=server.serve_forever, args=(0.01,))
        thread.start()
        try:
            yield f"http://127.0.0.1:{server.server_port}"
        finally:
            server.shutdown()
            thread.join()


def split(alpha, seed=0):
    return [own.tolist() for own in fashion_data.dirichlet_split(LABELS, 10, alpha, seed)]


@pytest.mark.parametrize("alpha", [0.05, 0.5, 100])
def test_split_gives_each_example_to_one_site(alpha):
    assert sorted(np.concatenate(split(alpha))) == list(range(len(LABELS)))


@pytest.mark.parametrize(("name", "classes"), [("iid", 10), ("two-class", 2)])
def test_equal_shares_divide_all_examples(name, classes):
    numbers = np.arange(len(LABELS))
    shares = fashion_data.equal_shares((numbers, LABELS), 100, name, seed=0)
    assert sorted(np.concatenate([own for own, _ in shares])) == list(numbers)
    assert max(len(set(labels)) for _, labels in shares) == classes
    for own, labels in shares:
        assert len(own) == 60
        assert list(LABELS[own]) == list(labels)


def test_split_follows_its_seed():
    assert split(0.5, seed=1) == split(0.5, seed=1) != split(0.5, seed=2)


def test_lower_alpha_leaves_sites_fewer_classes():
    assert np.mean([len(set(LABELS[own])) for own in split(0.05)]) < 5
    assert np.mean([len(set(LABELS[own])) for own in split(100)]) > 9


def test_site_with_an_equal_part_gets_no_further_class():
    for own in split(0.1):
        labels = LABELS[own]
        assert (labels < labels.max()).sum() < len(LABELS) / 10


def test_impossible_split_is_rejected():
    with pytest.raises(SystemExit, match="2 sites"):
        fashion_data.dirichlet_split(np.zeros(19, np.int64), 2, 0.5, 0)


def test_missing_file_is_named(tmp_path):
    with pytest.raises(SystemExit, match=IMAGES):
        fashion_data.load("test", tmp_path)


@pytest.mark.skipif(not fashion_data.DEBIAN_FOLDER.exists(), reason="needs dataset-fashion-mnist")
def test_downloaded_data_loads(tmp_path):
    with serving(fashion_data.DEBIAN_FOLDER) as url:
        fashion_data.download(tmp_path, url)
    images, labels = fashion_data.load("test", tmp_path)
    assert images.shape == (10_000, 28, 28)
    assert np.bincount(labels).tolist() == [1000] * 10


@pytest.mark.parametrize(
    ("content", "reason"),
    [(gzip.compress(b"other"), "SHA-256"), (gzip.compress(b"other")[:-4], "damaged")],
    ids=["other", "truncated"],
)
def test_wrong_file_is_neither_read_nor_saved(tmp_path, content, reason):
    (tmp_path / IMAGES).write_bytes(content)
    with pytest.raises(SystemExit, match=reason):
        fashion_data.load("test", tmp_path)
    with serving(tmp_path) as url, pytest.raises(SystemExit, match=reason):
        fashion_data.download(tmp_path / "saved", url)
    assert list((tmp_path / "saved").iterdir()) == []
