"""An upload recognizes its stored parts several at once, and reports that as progress."""

import json
from functools import partial

import pytest
from support.memory_store import MemoryStore
from support.strict_s3 import AWS
from support.strict_s3.memory import StrictMemoryS3
from support.upload_client import Client, Interrupted

from gradsharding._site.transport.sources.content import MemoryContent
from gradsharding._site.transport.sources.digests import md5_batch_size
from gradsharding.client import Store, upload
from gradsharding_reducer import kernels

PART = 5 << 20


@pytest.fixture
def client(tmp_path):
    """A client whose upload was interrupted after three of its four parts."""

    def interrupt(done, _total):
        if done >= 3 * PART:
            raise Interrupted

    with MemoryStore() as memory, StrictMemoryS3(memory.bucket("clients"), AWS) as front:
        store = Store(front.endpoint, "clients", "access", "secret")
        bucket = memory.bucket("clients")
        client = Client(front, store, bucket, tmp_path, urls=False, part_bytes=PART)
        client.write(3 * PART)
        with pytest.raises(Interrupted):
            client.upload(progress=interrupt)
        yield client


def test_each_recognized_part_is_reported(client):
    seen = []
    done = client.upload(progress=lambda count, _total: seen.append(count))
    assert seen[:3] == [PART, 2 * PART, 3 * PART]
    assert done.bytes_sent == done.bytes - 3 * PART
    assert client.is_intact()


def test_upload_of_other_content_is_reported_only_as_far_as_it_matches(client):
    client.flip(2 * PART)
    seen = []

    def record(count, _total):
        seen.append((count, len(client.requests("UploadPart"))))

    client.front.reset()
    done = client.upload(progress=record)
    assert [count for count, sent in seen if not sent] == [PART, 2 * PART]
    assert seen == sorted(seen)
    assert done.bytes_sent == done.bytes
    assert client.is_intact()


def test_comparison_with_a_complete_object_is_reported(client):
    client.upload()
    seen = []
    done = client.upload(progress=lambda count, _total: seen.append(count))
    assert seen == [PART, 2 * PART, 3 * PART, done.bytes]
    assert done.bytes_sent == 0


def test_replacement_reports_only_what_it_sends(client):
    client.upload()
    client.flip(3 * PART)
    client.front.reset()
    sent_parts = []

    def record(_count, _total):
        sent_parts.append(len(client.requests("UploadPart")))

    client.upload(progress=record, replace=True)
    assert 0 not in sent_parts
    assert client.is_intact()


def test_progress_of_a_replaced_folder_never_decreases(client, tmp_path):
    folder = tmp_path / "checkpoint"
    folder.mkdir()
    client.file = client.file.rename(folder / "model-00001-of-00001.safetensors")
    index = {"weight_map": {"w": client.file.name}, "metadata": {"num_examples": "7"}}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    send = partial(upload, folder, client.access, "updates/site/", part_bytes=PART, parallel=1)
    send()
    client.flip(3 * PART)
    seen = []
    done = send(replace=True, progress=lambda count, _total: seen.append(count))
    assert done.bytes_sent > 3 * PART
    assert seen == sorted(seen)
    assert seen[-1] == done.bytes


@pytest.mark.parametrize("setting", ["auto", "numpy"])
def test_parts_are_hashed_in_batches_of_equal_length(monkeypatch, setting):
    monkeypatch.setenv(kernels.VARIABLE, setting)
    content = MemoryContent([memoryview(bytes(range(251)) * 8)])
    spans = content.parts(100)
    del spans[3]
    expected = [(number, content.md5(*span).hexdigest()) for number, span in spans.items()]
    assert list(content.part_md5s(spans)) == expected
    assert len(next(content.md5_batches(spans))) == md5_batch_size()
