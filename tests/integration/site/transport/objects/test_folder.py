"""Upload and download multi-file checkpoints, against a real S3 server."""

import json
import uuid
from datetime import timedelta

import pytest
from support.round_kit import checkpoint, tensors

from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._site.transport.objects.folder import stored_etag
from gradsharding._tools.setup.issuing import Issuer, UrlRequest
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.client import Federation, UrlAccess, download, upload
from gradsharding.errors import StoreRefused, UpdateError
from gradsharding.formats.names import INDEX_NAME

FIRST, FILE = "model-00001-of-00003.safetensors", "model-00002-of-00003.safetensors"


class Broken(Exception):
    pass


@pytest.fixture
def prefix():
    return f"{uuid.uuid4().hex}/"


@pytest.fixture
def saved(tmp_path):
    """Return a function that saves a checkpoint and returns its folder."""

    def write(seed=0, **changes):
        folder = tmp_path / "trained"
        folder.mkdir(exist_ok=True)
        for name, body in (checkpoint(tensors(seed)) | changes).items():
            (folder / name).write_bytes(body)
        (folder / "config.json").write_text("{}")
        return folder

    return write


def accepted_etags(bucket, prefix):
    """List the ETags of the updates that a round would accept."""
    return [one.update.etag for one in Collector(bucket, prefix, "NumExamples").collect().accepted]


def test_uploaded_folder_is_accepted_by_a_round(embedded, prefix, saved):
    bucket, store = embedded
    folder, reported = saved(), []
    done = upload(folder, store, f"{prefix}a", progress=lambda *progress: reported.append(progress))
    assert accepted_etags(bucket, prefix) == [done.etag]
    assert done.key == f"{prefix}a/{INDEX_NAME}"
    names = [info.key.rpartition("/")[2] for info in bucket.list(prefix)]
    assert names == sorted(checkpoint(tensors(0)))
    size = sum((folder / name).stat().st_size for name in names)
    assert (done.bytes, done.bytes_sent, reported[-1]) == (size, size, (size, size))
    again = upload(folder, store, f"{prefix}a/")
    assert (again.etag, again.bytes_sent) == (done.etag, 0)


def test_folder_upload_resumes(embedded, prefix, saved):
    bucket, store = embedded

    def stop(done, size):
        assert not accepted_etags(bucket, prefix)
        if done > size // 2:
            raise Broken

    with pytest.raises(Broken):
        upload(saved(), store, f"{prefix}a", progress=stop)
    done = upload(saved(), store, f"{prefix}a")
    assert 0 < done.bytes_sent < done.bytes
    assert accepted_etags(bucket, prefix) == [done.etag]


def test_new_model_replaces_interrupted_upload(embedded, prefix, saved):
    """A restarted client trains different values, so it could never finish the old upload."""
    bucket, store = embedded

    def stop(*_):
        raise Broken

    with pytest.raises(Broken):
        upload(saved(0), store, f"{prefix}a", progress=stop)
    assert list(bucket.list(prefix))
    done = upload(saved(1), store, f"{prefix}a")
    assert accepted_etags(bucket, prefix) == [done.etag]


def test_interrupted_download_leaves_no_mixed_model(embedded, prefix, saved, tmp_path):
    _, store = embedded
    folder = tmp_path / "latest"
    for seed in (0, 1):
        upload(saved(seed), store, f"{prefix}{seed}")
    download(store, f"{prefix}0/{INDEX_NAME}", folder)

    def stop(*_):
        if (folder / FIRST).read_bytes() == checkpoint(tensors(1))[FIRST]:
            raise Broken

    download(store, f"{prefix}0/{INDEX_NAME}", folder, progress=stop)
    assert (folder / INDEX_NAME).exists()
    with pytest.raises(Broken):
        download(store, f"{prefix}1/{INDEX_NAME}", folder, progress=stop)
    assert not (folder / INDEX_NAME).exists()
    download(store, f"{prefix}1/{INDEX_NAME}", folder)
    assert {one.name: one.read_bytes() for one in folder.iterdir()} == checkpoint(tensors(1))


def test_file_with_trailing_bytes_is_downloaded_again(embedded, prefix, saved, tmp_path):
    _, store = embedded
    upload(saved(), store, f"{prefix}a")
    folder = tmp_path / "got"
    download(store, f"{prefix}a/{INDEX_NAME}", folder)
    right = (folder / FIRST).read_bytes()
    (folder / FIRST).write_bytes(right + b"more")
    assert download(store, f"{prefix}a/{INDEX_NAME}", folder).bytes_received >= len(right)
    assert (folder / FIRST).read_bytes() == right


def test_download_rejects_folder_with_single_file_model(embedded, prefix, saved, tmp_path):
    """transformers looks for ``model.safetensors`` first."""
    _, store = embedded
    upload(saved(), store, f"{prefix}a")
    folder = tmp_path / "mine"
    folder.mkdir()
    (folder / "model.safetensors").write_bytes(b"of another round")
    with pytest.raises(StoreRefused, match=r"model\.safetensors,") as raised:
        download(store, f"{prefix}a/{INDEX_NAME}", folder)
    assert raised.value.code == "Busy"
    assert [file.name for file in folder.iterdir()] == ["model.safetensors"]


def test_round_never_sees_half_replaced_folder(embedded, prefix, saved):
    bucket, store = embedded
    old = upload(saved(0), store, f"{prefix}a")
    with pytest.raises(StoreRefused) as raised:
        upload(saved(1), store, f"{prefix}a")
    assert raised.value.code == "KeyExists"
    assert accepted_etags(bucket, prefix) == [old.etag]
    seen = []
    new = upload(
        saved(1),
        store,
        f"{prefix}a",
        replace=True,
        progress=lambda *_: seen.append(accepted_etags(bucket, prefix)),
    )
    assert seen == [[], [], [], [new.etag]]
    assert new.etag != old.etag


def test_etag_ignores_leftover_files_of_older_checkpoint(embedded, prefix, saved):
    bucket, store = embedded
    upload(saved(0), store, f"{prefix}a")
    done = upload(saved(1, **checkpoint(tensors(1), files=2)), store, f"{prefix}a", replace=True)
    assert len(list(bucket.list(prefix))) > len(checkpoint(tensors(1), files=2))
    assert accepted_etags(bucket, prefix) == [done.etag] == [stored_etag(store, f"{prefix}a")]


@pytest.mark.parametrize(
    ("name", "body", "pattern"),
    [
        (INDEX_NAME, None, "no model.safetensors.index.json"),
        (INDEX_NAME, b"[]", "index.*JSON object"),
        (FILE, None, f"'{FILE}'.*missing"),
        (FILE, b"text", "header.*4 bytes"),
        (FILE, checkpoint(tensors(0))[FIRST], "disagree"),
        (
            INDEX_NAME,
            json.dumps(json.loads(checkpoint(tensors(0))[INDEX_NAME]) | {"metadata": {}}).encode(),
            "num_examples.*missing",
        ),
    ],
    ids=["no-index", "invalid-index", "missing-file", "invalid-file", "wrong-file", "no-weight"],
)
def test_invalid_folder_is_not_uploaded(embedded, prefix, saved, name, body, pattern):
    bucket, store = embedded
    folder = saved(**({name: body} if body is not None else {}))
    if body is None:
        (folder / name).unlink()
    with pytest.raises(UpdateError, match=pattern):
        upload(folder, store, f"{prefix}a")
    assert list(bucket.list(prefix)) == []


def test_url_client_stores_the_files_as_one(embedded, prefix, saved):
    bucket, store = embedded
    urls = Issuer(store, timedelta(hours=1)).issue(
        "a", UrlRequest([(None, store.bucket, prefix)], [])
    )
    done = upload(saved(), UrlAccess(urls, store.bucket), f"{prefix}a")
    assert [info.key for info in bucket.list(prefix)] == [f"{prefix}a.safetensors"]
    assert accepted_etags(bucket, prefix) == [done.etag]


def test_federation_recognizes_uploaded_folder(embedded, prefix, saved):
    """This includes a restarted client, which replaces an update that the round could not use."""
    bucket, store = embedded
    key = f"{prefix}latest.json"

    def collect(*unusable):
        state, place = SeriesState.COLLECTING, f"{prefix}7/"
        now = Pointer(
            "s", state, 7, 7, store.bucket, place, 1, None, None, "Weights", None, unusable
        )
        bucket.put(key, now.to_json())

    def restarted():
        return Federation(store, key, client="a")

    collect()
    first = restarted()
    first.wait(timeout_seconds=0)
    sent = first.upload(saved(0))
    for client in (first, restarted()):
        with pytest.raises(TimeoutError):
            client.wait(timeout_seconds=0)
    collect(sent.etag)
    client = restarted()
    client.wait(timeout_seconds=0)
    other = client.upload(saved(1))
    assert accepted_etags(bucket, f"{prefix}7/") == [other.etag] != [sent.etag]
    bucket.delete([f"{prefix}7/a/{FILE}"])  # like an interrupted replacement
    client = restarted()
    client.wait(timeout_seconds=0)
    assert client.upload(saved(2)).etag == accepted_etags(bucket, f"{prefix}7/")[0]


def test_url_client_uploads_single_file_with_index(embedded, prefix, tmp_path):
    for name, body in checkpoint(tensors(0), files=1).items():
        (tmp_path / name).write_bytes(body)
    bucket, store = embedded
    urls = Issuer(store, timedelta(hours=1)).issue(
        "a", UrlRequest([(None, store.bucket, prefix)], [])
    )
    done = upload(tmp_path, UrlAccess(urls, store.bucket), f"{prefix}a")
    assert accepted_etags(bucket, prefix) == [done.etag]
