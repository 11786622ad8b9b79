"""Clients of a compressed series: patches and their fallbacks, kinds of updates, the state folder."""

import asyncio
import errno
import gc
import hashlib
import json
import os
import shutil
import tempfile
from contextlib import ExitStack
from copy import deepcopy
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from support.round_kit import checkpoint
from support.snapshots import restore, snapshot
from support.stepped_series import (
    CONFIG,
    POINTER,
    initial_tensors,
    model_key,
    noise,
    update_key,
)

from gradsharding._site.federation.state_folder import StateFolder
from gradsharding._site.model_files.filesystem import exclusive_lock
from gradsharding._site.transport.sources.checksums import checksum_of
from gradsharding.api.pointer import SeriesState
from gradsharding.cli import main
from gradsharding.client import AsyncFederation, Federation, load
from gradsharding.errors import StoreRefused, StoreUnreachable, UpdateError
from gradsharding.numpy import save_update

PATCH = f"{model_key(1)}.patch"


@pytest.fixture(scope="module")
def aggregated():
    """The manifest and the bucket after each round that has run, by the round's inputs."""
    return {}


@pytest.fixture
def series(compressed, aggregated):
    """The default series. These tests are about clients, so equal rounds run only once."""
    series = compressed()
    bucket = series.bucket
    aggregate = series.aggregate

    def aggregate_once(others=1):
        objects = tuple((info.key, info.etag) for info in bucket.list(""))
        inputs = (objects, others)
        if inputs not in aggregated:
            aggregated[inputs] = (aggregate(others), snapshot(bucket))
        manifest, content = aggregated[inputs]
        restore(bucket, content)
        return deepcopy(manifest)

    series.aggregate = aggregate_once
    return series


@pytest.fixture
def client(series):
    """A client that has the initial model."""
    client = series.client()
    assert series.download(client).bytes_received == series.model.stat().st_size
    return client


def flip(body, at=-200):
    return body[:at] + bytes([body[at] ^ 0x41]) + body[at + 1 :]


def test_steady_round_reads_only_the_patch_and_its_manifest(series, client, tmp_path):
    series.download(client, config_folder=tmp_path)
    series.model.write_bytes(b"the trainer's own")
    size = series.close()["patch"]["bytes"]
    series.reads()
    seen = []
    done = series.download(client, config_folder=tmp_path, progress=lambda *both: seen.append(both))
    tensors = load(series.model)
    sent = client.upload({**tensors, "w": tensors["w"] + noise(1)}, num_examples=1)
    assert (done.bytes_received, done.checked, done.config) == (size, "sha256", (CONFIG,))
    assert (seen[-1], series.messages) == ((size, size), [])
    assert max(size, sent.bytes_sent) < done.bytes / 7
    reads = [key for key in series.reads() if key not in (POINTER, update_key(2))]
    # The config file is inspected by reading one byte.
    assert reads == [f"{model_key(1)}.manifest.json", PATCH, f"0/{CONFIG}"]
    assert series.download(series.client(lambda key: "/updates/" not in key)).bytes_received == 0


def test_residual_is_synced_before_it_is_kept(series, client, monkeypatch, tmp_path):
    synced = []
    monkeypatch.setattr(os, "fsync", lambda descriptor: synced.append(os.fstat(descriptor).st_ino))
    client.upload(series.model, num_examples=1)
    (pending,) = tmp_path.rglob("pending.safetensors")
    assert synced == [pending.stat().st_ino]


def test_config_without_an_md5_is_fetched_only_if_it_differs(series, client, tmp_path):
    body = b'{"large": true}'
    series.bucket.store.write("federation", f"0/{CONFIG}", body, f"{'0' * 32}-2", {})

    def received():
        return series.download(client, config_folder=tmp_path).bytes_received

    assert [received(), received()] == [len(body), 0]
    (tmp_path / CONFIG).write_bytes(b"{}")
    assert (received(), (tmp_path / CONFIG).read_bytes()) == (len(body), body)


def test_patched_download_into_a_folder_adds_the_config(series, client, tmp_path):
    series.close()
    client.wait()
    done = client.download(f"{tmp_path}/folder/")
    assert (done.path.read_bytes(), done.files) == (
        series.bucket.get(model_key(1)),
        (done.path.name,),
    )
    assert sorted(path.name for path in done.path.parent.iterdir()) == [CONFIG, "model.safetensors"]
    assert done.bytes_received < done.bytes / 7


def test_client_that_is_behind_applies_several_patches(series, client):
    sizes = [series.close()["patch"]["bytes"] for _ in range(3)]
    assert series.download(client).bytes_received == sum(sizes)


def close_in_parts(series, count):
    """Close a round whose manifest lists so many parts that a site hashes them together."""
    document = series.aggregate()
    key = model_key(series.round)
    body = series.bucket.get(key)
    size = -(-len(body) // count)
    parts = [body[start : start + size] for start in range(0, len(body), size)]
    document["parts"] = [
        {"bytes": len(part), "sha256": hashlib.sha256(part).hexdigest()} for part in parts
    ]
    series.bucket.put(f"{key}.manifest.json", json.dumps(document).encode())
    series.advance()
    return document["patch"]


def test_patched_model_of_many_parts_is_verified(series, client):
    for count in (8, 13):  # the second overwrites a spare file
        patch = close_in_parts(series, count)
        assert series.download(client).bytes_received == patch["bytes"]
    assert series.messages == []


def test_damaged_patch_of_a_model_of_many_parts_is_rejected(series, client):
    patch = close_in_parts(series, 8)
    bucket = series.bucket
    bucket.store.write(bucket.name, PATCH, flip(bucket.get(PATCH)), patch["etag"], {})
    done = series.download(client)
    assert done.bytes_received == done.bytes + patch["bytes"]
    assert series.model.read_bytes() == bucket.get(model_key(1))


def test_client_that_is_far_behind_downloads_no_patch(series, client):
    for _ in range(8):
        series.close()
    done = series.download(client)
    assert done.bytes_received == done.bytes
    assert "larger than the model" in series.messages[0]


@pytest.mark.parametrize(
    ("damage", "reason"),
    [
        ("copy", "damaged"),
        ("copy header", "damaged"),
        ("no copy", "missing"),
        ("patch", "checksums"),
        ("patch header", "cannot use the patch"),
        ("replaced patch", "overwritten"),
        ("no patch", "deleted"),
        ("no patch URL", "no URL"),
        ("no manifest", "manifests"),
    ],
)
def test_fallback_to_the_full_model(series, client, damage, reason):
    patch, bucket = series.close()["patch"], series.bucket
    copy, wasted = series.state_files()["model.safetensors"], 0
    match damage:
        case "copy":
            copy.write_bytes(flip(copy.read_bytes()))
            wasted = patch["bytes"]
        case "copy header":
            copy.write_bytes(flip(copy.read_bytes(), 8))
            wasted = patch["bytes"]
        case "no copy":
            copy.unlink()
        case "patch" | "patch header":
            body = flip(bucket.get(PATCH), -200 if damage == "patch" else 8)
            bucket.store.write(bucket.name, PATCH, body, patch["etag"], {})
            wasted = len(body)
        case "replaced patch":
            bucket.put(PATCH, b"other")
        case "no patch":
            bucket.delete([PATCH])
        case "no patch URL":
            client = series.client(lambda key: key != PATCH)
        case "no manifest":
            client = series.client(lambda key: key != f"{model_key(1)}.manifest.json")
    done = series.download(client)
    assert done.bytes_received == done.bytes + wasted
    [message] = series.messages
    assert reason in message
    size = series.close()["patch"]["bytes"]
    assert series.download(client).bytes_received == size


@pytest.mark.parametrize("rounds", [0, 1])
@pytest.mark.usefixtures("client")
def test_other_series_under_the_same_keys_is_downloaded_in_full(compressed, rounds):
    series = compressed(seed=1)
    for _ in range(rounds):
        series.close()
    done = series.download(series.client())
    assert done.bytes_received == done.bytes


def test_manifest_that_contradicts_the_pointer_is_refused(series, client):
    document = series.close()
    document["parts"][0]["sha256"] = "0" * 64
    series.bucket.put(f"{model_key(1)}.manifest.json", json.dumps(document).encode())
    with pytest.raises(StoreRefused) as raised:
        series.download(client)
    assert raised.value.code == "DigestMismatch"


def test_interrupted_patch_download_resumes(series, client):
    size = series.close()["patch"]["bytes"]

    def interrupt(done, _total):
        if done:
            raise StoreUnreachable("interrupted")

    with pytest.raises(StoreUnreachable):
        series.download(client, piece_bytes=4096, parallel=1, progress=interrupt)
    assert 0 < series.download(client, piece_bytes=4096).bytes_received <= size - 4096


@pytest.mark.parametrize("kind", ["tensors", "file", "npz", "folder", "shards", "delta", "encoded"])
def test_every_kind_of_update_becomes_the_same_delta(series, client, tmp_path, kind):
    trained = initial_tensors() | {"w": initial_tensors()["w"] + noise(1)}
    update, folder = tmp_path / "update.safetensors", tmp_path / "saved"
    folder.mkdir()
    match kind:
        case "tensors":
            update = trained
        case "file":
            safetensors.numpy.save_file(trained, update)
        case "npz":
            np.savez(update := tmp_path / "update.npz", **trained)
        case "folder":
            safetensors.numpy.save_file(trained, (update := folder) / "model.safetensors")
        case "shards":
            for name, body in checkpoint(trained, 5).items():
                ((update := folder) / name).write_bytes(body)
        case _:
            encoding = {"encoding": "int4"} if kind == "encoded" else {}
            save_update(trained, update, num_examples=5, as_delta=series.model, **encoding)
    sent = client.upload(update, num_examples=5, metrics={"loss": 0.5})
    assert (sent.key, sent.warnings) == (update_key(1), ())
    assert np.abs(series.decoded() - noise(1)).max() < np.abs(noise(1)).max() / 13
    document = series.close(others=0)
    assert [row["weight"] for row in document["participants"]] == [5]
    assert "loss" in document["metrics"]


def test_unmarked_files_hold_deltas_if_the_template_specifies_it(compressed):
    series = compressed(updates={"content": "Deltas"})
    series.client().upload(initial_tensors() | {"w": noise(1)}, num_examples=1)
    assert np.abs(series.decoded() - noise(1)).max() < np.abs(noise(1)).max() / 13


def test_only_selected_tensors_are_sent(compressed):
    series = compressed(updates={"tensors": {"include": ["w"]}})
    client = series.client()
    series.train(client, noise(1))
    assert list(safetensors.numpy.load(series.bucket.get(update_key(1)))) == ["w"]
    size = series.close()["patch"]["bytes"]
    assert series.download(client).bytes_received == size


def test_checksum_of_stored_records_is_stable(tmp_path):
    path = tmp_path / "file"
    path.write_bytes(bytes(range(256)) * 1025)
    assert checksum_of(path) == "4e84b01b77994d6a648f1cef7b090f88"


@pytest.mark.parametrize("origin", ["download", "patch"])
def test_upload_never_subtracts_a_damaged_copy(series, client, origin):
    copy = series.state_files()["model.safetensors"]
    if origin == "patch":
        series.close()
        series.download(client)
    assert series.download(client).bytes_received == 0
    copy.write_bytes(flip(copy.read_bytes()))
    client.upload(series.model, num_examples=1)
    assert not series.decoded().any()


@pytest.mark.parametrize(
    ("changes", "weight", "keyword"),
    [
        ({"w": noise(1)[:5]}, 1, "'w'"),
        ({"w": noise(1) * np.nan}, 1, "'w'"),
        ({}, None, "--num-examples"),
    ],
)
def test_invalid_update_is_not_sent(series, client, changes, weight, keyword):
    with pytest.raises(UpdateError, match=keyword):
        client.upload(initial_tensors() | changes, num_examples=weight)
    assert series.bucket.stat(update_key(1)) is None


def test_converted_file_without_a_weight_names_the_option(client, tmp_path):
    np.savez(tmp_path / "update.npz", **initial_tensors())
    with pytest.raises(UpdateError, match="--num-examples"):
        client.upload(tmp_path / "update.npz")


def opening_after(action):
    """Return a ``Path.open`` that calls ``action`` before a model file is opened for writing."""
    original = Path.open

    def open_file(path, mode="r", *arguments, **options):
        if ".safetensors" in path.suffixes and mode in ("wb", "xb"):
            action()
        return original(path, mode, *arguments, **options)

    return open_file


def test_snapshot_allows_training_during_the_upload(series, client, monkeypatch):
    tensors = initial_tensors()

    def train_meanwhile():
        tensors["w"] += 1

    monkeypatch.setattr(Path, "open", opening_after(train_meanwhile))
    client.upload(tensors, num_examples=1, snapshot=True)
    assert not series.decoded().any()
    with pytest.raises(UpdateError, match="snapshot=True"):
        client.upload(tensors, num_examples=1)


@pytest.mark.parametrize("step", ["npz", "delta", "patch", "copy"])
def test_full_disk_names_the_folder_and_the_remedy(series, client, monkeypatch, step):
    def no_space(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    series.close()
    [state] = series.state.iterdir()
    if step == "copy":
        series.bucket.delete([PATCH])
    if step in ("npz", "delta"):
        series.download(client)
    client.wait()
    target = (
        (shutil, "copyfile", no_space)
        if step == "copy"
        else (Path, "open", opening_after(no_space))
    )
    folder, remedy = (tempfile.gettempdir(), "TMPDIR") if step == "npz" else (state, "state_dir")
    np.savez(archive := series.folder / "update.npz", **initial_tensors())
    upload = partial(client.upload, archive if step == "npz" else initial_tensors(), num_examples=1)
    call = upload if step in ("npz", "delta") else partial(series.download, client)
    with monkeypatch.context() as patched:
        patched.setattr(*target)
        with pytest.raises(OSError, match=remedy) as raised:
            call()
    assert (raised.value.errno, raised.value.filename) == (errno.ENOSPC, str(folder))
    assert raised.value.needed > 0
    assert "needed" in raised.value.strerror
    assert list((state / "scratch").iterdir()) == []
    call()


def test_async_federation_uses_the_state_folder(series, client):
    size = series.close()["patch"]["bytes"]
    federation = AsyncFederation(urls=series.urls(), state_dir=series.state)
    assert asyncio.run(federation.download(series.model)).bytes_received == size
    assert asyncio.run(federation.upload(load(series.model), num_examples=1)).bytes < size * 1.1


def test_state_does_not_grow_and_is_removed_by_the_final_download(series, client):
    sizes = []
    for number in range(4):
        series.train(client, noise(number))
        sizes.append(sum(path.stat().st_size for path in series.state_files().values()))
        series.close()
    assert max(sizes) < 3.1 * series.model.stat().st_size
    series.finish()
    done = series.download(client)
    assert (done.bytes_received < done.bytes / 3, list(series.state.iterdir())) == (True, [])


def test_steady_rounds_overwrite_obsolete_files(series, client):
    def large_files():
        files = series.state_files().values()
        return {path.stat().st_ino for path in files if path.suffix != ".record"}

    for number in range(2):
        series.train(client, noise(number))
        series.close()
    with ExitStack() as stack:
        for path in series.state_files().values():
            stack.enter_context(path.open("rb"))  # or a new file could get a deleted one's number
        before = large_files()
        series.train(client, noise(2))
        assert (large_files(), len(before), series.messages) == (before, 3, [])


def test_backup_made_of_hard_links_is_not_overwritten(series, client, tmp_path):
    series.close()
    series.download(client)
    backup = shutil.copytree(series.state, tmp_path / "backup", copy_function=os.link)
    before = {path: path.read_bytes() for path in backup.glob("*/*") if path.is_file()}
    series.train(client, noise(1))
    series.close()
    series.train(client, noise(2))
    assert "spare" in {path.name for path in before}
    assert [path.name for path, body in before.items() if path.read_bytes() != body] == []


@pytest.mark.parametrize("kind", ["symbolic link", "read-only"])
def test_spare_file_that_was_restored_from_a_backup_is_not_overwritten(tmp_path, kind):
    state, backup = StateFolder(tmp_path / "state"), tmp_path / "backup"
    backup.write_bytes(b"kept")
    with state.opened():
        if kind == "read-only":
            shutil.copy(backup, state.path / "spare").chmod(0o400)
        else:
            (state.path / "spare").symlink_to(backup)
        assert (state.take_spare(), list(state.scratch.iterdir())) == (None, [])
    assert backup.read_bytes() == b"kept"


def test_state_folder_needs_no_hard_links(series, client, monkeypatch):
    def refuse(*_):
        raise OSError(errno.EPERM, "Operation not permitted")

    monkeypatch.setattr(os, "link", refuse)
    for number in range(3):
        series.train(client, noise(number))
        size = series.close()["patch"]["bytes"]
    assert series.download(client).bytes_received == size


def test_final_model_is_rebuilt_next_to_one_residual(series, client):
    series.train(client, noise(1))
    series.close()
    series.train(client, noise(2))
    series.finish()
    seen = set()
    series.download(client, progress=lambda *_: seen.update(series.state_files()))
    assert seen & {"residual.safetensors", "pending.safetensors"} == {"residual.safetensors"}


@pytest.mark.parametrize("state", [SeriesState.FINISHED, SeriesState.FAILED, "extended"])
def test_only_a_finished_series_loses_its_state(series, state):
    client = series.client()
    series.download(client)
    series.publish(SeriesState.FINISHED if state == "extended" else state)
    assert client.wait().has_ended
    if state == "extended":
        series.publish()
        client.wait()
    del client
    gc.collect()
    assert bool(series.state_files()) == (state is not SeriesState.FINISHED)


def test_state_folder_in_use_is_refused(series, client):
    [folder] = series.state.iterdir()
    with exclusive_lock(folder.with_suffix(".lock")):
        for call in (client.download, lambda path: client.upload(path, num_examples=1)):
            with pytest.raises(StoreRefused, match="state folder") as raised:
                call(series.model)
            assert raised.value.code == "Busy"
        other = Federation(urls=series.urls(client="b"), state_dir=series.state)
        assert other.upload(series.model, num_examples=1).key == update_key(1, "b")


def test_unusable_state_folder_is_reported(series):
    series.state.touch()
    with pytest.raises(OSError, match="state_dir"):
        series.download(series.client())


def test_default_state_is_in_the_cache_and_abandoned_ones_are_removed(
    series, tmp_path, monkeypatch
):
    for name in ("XDG_CACHE_HOME", "LOCALAPPDATA"):
        monkeypatch.setenv(name, str(tmp_path))
    cache = tmp_path / "gradsharding"
    old, recent, foreign = (
        cache / name for name in (f"series-{'0' * 24}", f"series-{'1' * 24}", "x")
    )
    for folder in (old, recent, foreign):
        folder.mkdir(parents=True)
    for folder in (old, foreign):
        os.utime(folder, (0, 0))
    series.download(Federation(urls=series.urls()))
    assert [folder.exists() for folder in (old, recent, foreign)] == [False, True, True]
    assert len(list(cache.glob("*/model.safetensors"))) == 1


def test_commands_without_a_federation(series, tmp_path, capsys):
    series.close()
    urls, delta = tmp_path / "a.json", tmp_path / "delta.safetensors"
    urls.write_text(json.dumps(series.urls().to_document()))
    assert main(["download", "--urls", str(urls), str(series.model)]) == 0
    assert series.model.read_bytes() == series.bucket.get(model_key(1))
    upload = ["upload", "--urls", str(urls), "--round", "2"]
    assert main([*upload, str(series.model)]) == 2
    assert "is compressed" in " ".join(capsys.readouterr().err.split())
    assert series.bucket.stat(update_key(2)) is None
    save_update(initial_tensors(), delta, num_examples=1, as_delta=series.model, encoding="int4")
    assert main([*upload, str(delta)]) == 0
    assert len(series.close(others=0)["participants"]) == 1


@pytest.mark.parametrize("is_patched", [False, True])
def test_download_records_config_files_in_the_callers_dictionary(series, tmp_path, is_patched):
    body, client, known = b'{"large": true}', series.client(), {}
    series.bucket.store.write("federation", f"0/{CONFIG}", body, f"{'0' * 32}-2", {})
    if is_patched:
        series.download(client)
    series.download(client, config_folder=tmp_path, known_config=known)
    assert (list(known), (tmp_path / CONFIG).read_bytes()) == ([CONFIG], body)
    assert series.download(client, config_folder=tmp_path, known_config=known).bytes_received == 0
    assert series.download(client, known_config=None).bytes_received == 0


def test_unknown_options_are_rejected_before_any_request(series, client):
    other = AsyncFederation(urls=series.urls(), state_dir=series.state)
    series.reads()
    for call in (
        partial(client.download, series.model),
        partial(client.upload, series.model),
        lambda **options: asyncio.run(other.download(series.model, **options)),
        lambda **options: asyncio.run(other.upload(series.model, **options)),
    ):
        with pytest.raises(TypeError, match=r"'paralel'.*parallel"):
            call(paralel=2)
    assert series.reads() == []
