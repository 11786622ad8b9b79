"""Uploads behind each provider's rules and under faults, with credentials and with URL files.

The store is in memory. The integration test of the same name sends each kind of request to a real
store.
"""

import hashlib
import json
import os
from contextlib import ExitStack
from dataclasses import replace
from itertools import count

import numpy as np
import pytest
import safetensors.numpy
from support.memory_store import MemoryStore
from support.round_kit import checkpoint, tensors
from support.strict_s3 import AWS, AWS_KMS, CEPH, LENIENT, PROFILES, R2, Fault, Profile
from support.strict_s3.kms import OpaqueETags
from support.strict_s3.memory import StrictMemoryS3
from support.strict_s3.messages import error, with_header
from support.strict_s3.profiles import PartLimit, WriteRateLimit
from support.sweeps import soak
from support.upload_client import (
    Client,
    Interrupted,
    abort_uploads,
    damage_first_put,
    interrupt,
    is_a,
    with_rule,
)

from gradsharding._shared.transfer_sizes import MAX_PUT_BYTES
from gradsharding._site.transport.objects.folder import stored_etag
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.client import Federation, RetryPolicy, Store, UrlAccess, upload
from gradsharding.errors import StoreRefused, StoreUnreachable, UpdateError

PART = 256 << 10
"""Small, but a client needs a second read to compare an object of two parts."""

SMALL = 4000
TWO_PARTS = PART + 4000
TRIES = 3
QUICK = RetryPolicy(tries=TRIES, pause=0.001)

both_clients = pytest.mark.parametrize("urls", [False, True], ids=["credentials", "urls"])
both_sizes = pytest.mark.parametrize("size", [SMALL, TWO_PARTS], ids=["single", "multipart"])
aws_clients = pytest.mark.parametrize(
    ("profile", "urls"),
    [(AWS_KMS, False), (AWS, True), soak(AWS, False), soak(AWS_KMS, True)],
    ids=str,
)
urls_in_soak = pytest.mark.parametrize("urls", [False, soak(True)], ids=["credentials", "urls"])


@pytest.fixture
def connect(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with MemoryStore(min_part=PART) as memory, ExitStack() as stack:
        bucket = memory.bucket("clients")

        def make(profile, size, **options):
            front = stack.enter_context(StrictMemoryS3(bucket, on_virtual_clock(profile)))
            client = Client(front, store_at(front), bucket, tmp_path, part_bytes=PART, **options)
            client.write(size)
            return client

        yield make


class SmallPartStore(Store):
    """Ignores S3's minimum part size, as the memory store does."""

    def cut(self, key, size, part_bytes):
        return part_bytes, None


def store_at(front):
    return SmallPartStore(front.endpoint, "clients", "access", "secret", retry_policy=QUICK)


def on_virtual_clock(profile):
    """Let each write take half a second, so that R2's rate limit rejects a rewrite exactly once."""
    times = count(step=0.5)
    limit = WriteRateLimit(clock=lambda: next(times))
    rules = [limit if isinstance(rule, WriteRateLimit) else rule for rule in profile.rules()]
    return Profile(profile.name, lambda: rules)


@both_clients
@both_sizes
@pytest.mark.parametrize("profile", [AWS, AWS_KMS, soak(R2)], ids=str)
def test_upload_is_idempotent_and_detects_other_content(connect, profile, size, urls):
    client = connect(profile, size, urls=urls)
    first = client.upload()
    assert client.is_intact()
    assert first.bytes_sent == first.bytes
    assert client.upload() == client.upload(replace=True) == replace(first, bytes_sent=0)
    original = client.stored()
    client.flip(-1)
    with pytest.raises(StoreRefused) as caught:
        client.upload()
    assert caught.value.code == "KeyExists"
    assert client.stored() == original


@urls_in_soak
@both_sizes
def test_replace_overwrites_under_kms(connect, size, urls):
    client = connect(AWS_KMS, size, urls=urls)
    client.upload()
    client.flip(-1)
    assert client.upload(replace=True).etag == client.access.head(client.key).etag
    assert client.is_intact()


def test_same_content_matches_with_another_part_size(connect):
    client = connect(AWS, TWO_PARTS, urls=False)
    first = client.upload()
    assert upload(client.file, client.access, client.key) == replace(first, bytes_sent=0)


def test_unreadable_kms_object_names_missing_permission(connect):
    def deny_decrypt(request, forward):
        response = forward(request)
        denied = request.operation == "GetObject" and response.succeeded
        return error(403, "AccessDenied", "") if denied else response

    client = connect(with_rule(AWS_KMS, deny_decrypt), SMALL, urls=False)
    client.upload()
    with pytest.raises(StoreRefused, match="kms:Decrypt") as caught:
        client.upload()
    assert caught.value.code == "KeyExists"


@aws_clients
@pytest.mark.parametrize("operation", ["PutObject", "UploadPart", "CompleteMultipartUpload"])
def test_lost_response_is_resolved(connect, operation, profile, urls):
    client = connect(profile, SMALL if operation == "PutObject" else TWO_PARTS, urls=urls)
    fault = client.front.inject(Fault.LOSE_RESPONSE, is_a(operation))
    assert client.upload().etag == client.access.head(client.key).etag
    assert fault.hits == 1
    assert client.is_intact()


@both_clients
def test_damaged_part_is_resent_before_complete(connect, urls):
    client = connect(AWS, TWO_PARTS, urls=urls)
    client.front.inject(Fault.FLIP_BIT, is_a("UploadPart"))
    client.upload()
    assert [one.query["partNumber"] for one in client.requests("UploadPart")] == ["1", "1", "2"]
    assert client.is_intact()


@both_clients
def test_always_damaged_part_is_never_completed(connect, urls):
    client = connect(AWS, TWO_PARTS, urls=urls)
    fault = client.front.inject(Fault.FLIP_BIT, is_a("UploadPart"), count=None)
    with pytest.raises(StoreRefused) as caught:
        client.upload()
    # A URL client also tries an unsigned Content-MD5 once, which AWS rejects.
    assert (caught.value.code, fault.hits) == ("BadDigest", TRIES + urls)
    assert client.bucket.stat(client.key) is None
    client.front.reset()
    client.upload()
    assert client.is_intact()


@pytest.mark.parametrize(
    ("profile", "urls"),
    [(AWS, False), (AWS_KMS, False), (AWS, True), (CEPH, True), (R2, True)],
    ids=str,
)
def test_damaged_put_is_replaced(connect, profile, urls):
    client = connect(profile, SMALL, urls=urls)
    fault = client.front.inject(Fault.FLIP_BIT, is_a("PutObject"))
    done = client.upload()
    assert (fault.hits, done.bytes_sent) == (1, done.bytes)
    assert client.is_intact()
    for put in client.requests("PutObject"):
        assert "If-Match" in put.headers or "If-None-Match" in put.headers


@pytest.mark.parametrize("profile", [AWS, AWS_KMS, CEPH], ids=str)
def test_damaged_put_with_lost_response_is_replaced(connect, profile):
    client = connect(with_rule(profile, damage_first_put()), SMALL, urls=True)
    fault = client.front.inject(Fault.LOSE_RESPONSE, is_a("PutObject"))
    client.upload()
    assert fault.hits == 1
    assert client.is_intact()


@pytest.mark.parametrize("lost", [False, True], ids=["response", "lost-response"])
@pytest.mark.parametrize("profile", [AWS, CEPH], ids=str)
def test_repair_never_overwrites_another_writer(connect, profile, lost):
    """The other object has the same size and differs in one bit, as a damaged copy would."""
    rule = damage_first_put(lambda request: client.bucket.put(request.key, other))
    client = connect(with_rule(profile, rule), SMALL, urls=True)
    other = bytearray(client.file.read_bytes())
    other[-2] ^= 1
    other = bytes(other)
    if lost:
        client.front.inject(Fault.LOSE_RESPONSE, is_a("PutObject"))
    with pytest.raises(StoreRefused) as caught:
        client.upload()
    assert caught.value.code == "KeyExists"
    assert client.stored() == other


def test_damaged_put_that_was_deleted_is_written_again(connect):
    rule = damage_first_put(lambda request: client.bucket.delete([request.key]))
    client = connect(with_rule(AWS, rule), SMALL, urls=True)
    client.upload()
    assert client.is_intact()


@pytest.mark.parametrize("profile", [AWS, CEPH], ids=str)
def test_always_damaged_put_is_emptied_and_replaced_by_next_call(connect, profile):
    client = connect(profile, SMALL, urls=True)
    client.front.inject(Fault.FLIP_BIT, is_a("PutObject"), count=None)
    with pytest.raises(StoreRefused, match="emptied") as caught:
        client.upload()
    assert caught.value.code == "BadDigest"
    # Ceph verifies the unsigned Content-MD5 of the third attempt, and so does not store it.
    stored = sum(put.status == 200 and put.size > 0 for put in client.requests("PutObject"))
    assert stored == (2 if profile is CEPH else TRIES)
    assert client.stored() == b""
    client.front.reset()
    client.upload()
    assert client.is_intact()


def test_put_survives_etag_that_only_looks_like_md5(connect):
    def hide_encryption(request, forward):
        response = forward(request)
        headers = with_header(response.headers, "x-amz-server-side-encryption", "AES256")
        return replace(response, headers=headers)

    client = connect(with_rule(AWS_KMS, hide_encryption), SMALL, urls=True)
    client.upload()
    assert client.is_intact()


def test_url_client_error_explains_object_lock(connect):
    def require_checksum(request, forward):
        if request.method == "PUT" and "Content-MD5" not in request.headers:
            return error(400, "InvalidRequest", "Content-MD5 is required with Object Lock")
        return forward(request)

    profile = with_rule(AWS, require_checksum)
    with pytest.raises(StoreRefused, match="Object Lock") as caught:
        connect(profile, SMALL, urls=True).upload()
    assert caught.value.code == "InvalidRequest"
    assert connect(profile, SMALL, urls=False).upload().bytes_sent


@aws_clients
def test_content_changed_between_attempts_is_not_stored(connect, profile, urls):
    """The modification time is restored, so only the digest reveals the change."""

    def change_file(request):
        if request.operation != "PutObject":
            return False
        times = client.file.stat()
        client.flip(-1)
        os.utime(client.file, ns=(times.st_atime_ns, times.st_mtime_ns))
        return True

    client = connect(profile, SMALL, urls=urls)
    client.front.inject(Fault.UNAVAILABLE, change_file)
    with pytest.raises(UpdateError, match="changed"):
        client.upload()
    assert client.bucket.stat(client.key) is None


@aws_clients
def test_conflict_on_complete_starts_over(connect, profile, urls):
    client, reported = connect(profile, TWO_PARTS, urls=urls), []
    client.front.inject(Fault.COMPLETE_CONFLICT)
    done = client.upload(progress=lambda done, _: reported.append(done))
    assert client.is_intact()
    statuses = [one.status for one in client.requests("CompleteMultipartUpload")]
    assert statuses == ([409] if urls else [409, 200])
    assert len(client.bucket.list_uploads(client.key)) == (1 if urls else 0)
    assert reported == sorted(reported)
    assert reported[-1] == done.bytes == done.bytes_sent
    assert client.upload() == replace(done, bytes_sent=0)


@urls_in_soak
def test_conflict_with_another_writer_keeps_its_object(connect, urls):
    client = connect(AWS, TWO_PARTS, urls=urls)
    client.front.inject(
        Fault.COMPLETE_CONFLICT, lambda request: bool(client.bucket.put(request.key, b"x") or True)
    )
    with pytest.raises(StoreRefused) as caught:
        client.upload()
    assert (caught.value.code, client.stored()) == ("KeyExists", b"x")


def at_last_part(action):
    """Build a rule that calls ``action`` once, when the second part is stored."""
    pending = [action]

    def rule(request, forward):
        response = forward(request)
        if request.query.get("partNumber") == "2" and pending:
            pending.pop()()
        return response

    return rule


@both_clients
@pytest.mark.parametrize("profile", [AWS, CEPH, R2], ids=str)
def test_object_written_during_the_parts_is_kept(connect, profile, urls):
    rule = at_last_part(lambda: client.bucket.put(client.key, b"x"))
    client = connect(with_rule(profile, rule), TWO_PARTS, urls=urls)
    with pytest.raises(StoreRefused) as caught:
        client.upload()
    assert (caught.value.code, client.stored()) == ("KeyExists", b"x")


@both_clients
def test_ceph_upload_that_ends_before_complete_starts_over(connect, urls):
    rule = at_last_part(lambda: abort_uploads(client.bucket, client.key))
    client = connect(with_rule(CEPH, rule), TWO_PARTS, urls=urls)
    client.upload()
    assert client.requests("CompleteMultipartUpload")[0].status == 500
    assert client.is_intact()


def test_write_only_client_knows_the_etag_that_ceph_omits(connect):
    def deny_reads(request, forward):
        is_read = request.operation in ("HeadObject", "GetObject")
        return error(403, "AccessDenied", "") if is_read else forward(request)

    client = connect(with_rule(CEPH, deny_reads), TWO_PARTS, urls=False)
    assert client.upload().etag == client.bucket.stat(client.key).etag


def test_part_that_gets_no_such_key_starts_over(connect):
    pending = [error(404, "NoSuchKey", "")]

    def rule(request, forward):
        return pending.pop() if request.operation == "UploadPart" and pending else forward(request)

    client = connect(with_rule(CEPH, rule), TWO_PARTS, urls=False)
    client.upload()
    assert len(client.requests("CreateMultipartUpload")) == 2
    assert client.is_intact()


def test_repeated_conflicts_are_bounded(connect):
    client = connect(AWS, TWO_PARTS, urls=False)
    fault = client.front.inject(Fault.COMPLETE_CONFLICT, count=None)
    with pytest.raises(StoreUnreachable, match="ConditionalRequestConflict"):
        client.upload()
    assert fault.hits == TRIES
    assert client.bucket.list_uploads(client.key) == []


def test_ended_upload_above_put_limit_needs_new_urls(connect):
    size = MAX_PUT_BYTES + 1
    client = connect(LENIENT, SMALL, urls=True, up_to=size + PART)
    entry = {"dtype": "U8", "shape": [size], "data_offsets": [0, size]}
    header = json.dumps({"__metadata__": {"num_examples": "1"}, "w": entry}).encode()
    client.file.write_bytes(len(header).to_bytes(8, "little") + header)
    os.truncate(client.file, 8 + len(header) + size)  # sparse
    abort_uploads(client.bucket, client.key)
    with pytest.raises(StoreRefused, match="upload-urls") as caught:
        client.upload()
    assert caught.value.code == "NoSuchUpload"
    assert "Signature" not in str(caught.value)


@urls_in_soak
def test_error_in_200_repeats_only_complete(connect, urls):
    client = connect(AWS, TWO_PARTS, urls=urls)
    fault = client.front.inject(Fault.COMPLETE_ERROR_IN_200)
    client.upload()
    assert (fault.hits, len(client.requests("UploadPart"))) == (1, 2)
    assert client.is_intact()


def interrupted_after_first_part(connect, *, urls):
    client = connect(AWS_KMS, TWO_PARTS, urls=urls)
    with pytest.raises(Interrupted):
        client.upload(progress=interrupt)
    return client


@both_clients
def test_kms_upload_resumes(connect, tmp_path, urls):
    client = interrupted_after_first_part(connect, urls=urls)
    journals = tmp_path / "cache" / "gradsharding" / "uploads"
    assert len(list(journals.iterdir())) == 1
    done = client.upload()
    assert done.bytes_sent == done.bytes - PART
    assert client.is_intact()
    assert list(journals.iterdir()) == []


@both_clients
def test_kms_resume_skips_parts_of_other_content(connect, urls):
    client = interrupted_after_first_part(connect, urls=urls)
    client.flip(PART // 2)
    done = client.upload()
    assert done.bytes_sent == done.bytes
    assert client.is_intact()


@urls_in_soak
@pytest.mark.parametrize("number", [1, 2])
def test_kms_resume_resends_unrecorded_part(connect, number, urls):
    client = interrupted_after_first_part(connect, urls=urls)
    query = client.requests("UploadPart")[0].query
    part = {"partNumber": str(number), "uploadId": query["uploadId"]}
    client.access.ask("write a part", "PUT", client.key, part, body=bytes(PART))
    done = client.upload()
    assert done.bytes_sent == done.bytes - (PART if number == 2 else 0)
    assert client.is_intact()


@urls_in_soak
def test_kms_upload_without_usable_journal_resends_all(connect, monkeypatch, urls):
    client = interrupted_after_first_part(connect, urls=urls)
    monkeypatch.setenv("XDG_CACHE_HOME", str(client.file))  # not a directory
    done = client.upload()
    assert done.bytes_sent == done.bytes
    assert client.is_intact()


@pytest.mark.parametrize(
    "profile", [one if one in (AWS, AWS_KMS) else soak(one) for one in PROFILES], ids=str
)
def test_folder_resumes_and_is_idempotent(connect, tmp_path, profile):
    client = connect(profile, SMALL, urls=False)
    folder, key = tmp_path / "model", client.key.removesuffix(".safetensors")
    folder.mkdir()

    def send(seed, **options):
        for name, body in checkpoint(tensors(seed)).items():
            (folder / name).write_bytes(body)
        return upload(folder, client.access, key, **options)

    with pytest.raises(Interrupted):
        send(0, progress=interrupt)
    first = send(0)
    assert 0 < first.bytes_sent < first.bytes
    assert send(0) == replace(first, bytes_sent=0)
    with pytest.raises(StoreRefused) as caught:
        send(1)
    assert caught.value.code == "KeyExists"
    assert send(1, replace=True).etag == stored_etag(client.access, key) != first.etag
    for name, body in checkpoint(tensors(1)).items():
        assert client.bucket.get(f"{key}/{name}") == body


def test_expired_url_is_reported_on_r2(connect):
    def expire(request, forward):
        return error(400, "ExpiredRequest", "") if expired else forward(request)

    expired = False
    client = connect(with_rule(R2, expire), SMALL, urls=True)
    expired = True
    client.access = UrlAccess(replace(client.access.urls, expires=1), "clients", retry_policy=QUICK)
    with pytest.raises(StoreRefused) as caught:
        client.upload()
    assert caught.value.code == "UrlsExpired"


@both_sizes
def test_url_upload_works_when_opaque_etags_are_undeclared(connect, size):
    def hide_encryption(request, forward):
        response = forward(request)
        del response.headers["x-amz-server-side-encryption"]
        return response

    client = connect(Profile("opaque", lambda: [hide_encryption, OpaqueETags()]), size, urls=True)
    client.upload()
    assert client.is_intact()


def test_intact_url_upload_is_not_replaced_for_other_metadata(connect):
    client = connect(AWS, SMALL, urls=True)
    safetensors.numpy.save_file({"w": np.ones(9, np.float32)}, client.file)
    client.upload(weighted=False)
    store = store_at(client.front)
    with pytest.raises(StoreRefused) as caught:
        upload(client.file, store, client.key, num_examples=500)
    assert caught.value.code == "KeyExists"
    assert client.bucket.stat(client.key).metadata == {}
    assert client.is_intact()


@pytest.mark.parametrize("left", ["intact", "damaged", "emptied"])
def test_restarted_federation_replaces_only_a_damaged_update(connect, left):
    client = connect(AWS, SMALL, urls=False)
    prefix, body = client.key.removesuffix("a.safetensors"), client.file.read_bytes()
    pointer = Pointer(
        "s", SeriesState.COLLECTING, 1, 1, "clients", prefix, 1, None, None, "Weights", None
    )
    client.bucket.put(f"{prefix}latest.json", pointer.to_json())
    label = f"attachment; gradsharding-md5={hashlib.md5(body).hexdigest()}"
    stored = {"intact": body, "damaged": body[:-1] + bytes([body[-1] ^ 1]), "emptied": b""}[left]
    client.access.ask(
        "write", "PUT", client.key, headers={"Content-Disposition": label}, body=stored
    )

    federation = Federation(client.access, f"{prefix}latest.json", client="a")
    if left != "intact":
        assert federation.wait(timeout_seconds=0).round == 1
        federation.upload(client.file)
    with pytest.raises(TimeoutError):
        federation.wait(timeout_seconds=0)
    assert client.is_intact()


def test_upload_with_too_many_parts_names_the_cause_and_succeeds_with_larger_ones(connect):
    client = connect(with_rule(LENIENT, PartLimit(2)), PART + TWO_PARTS, urls=False)
    with pytest.raises(StoreRefused, match="more parts than the store allows") as refused:
        client.upload()
    assert refused.value.code == "InvalidArgument"

    client.part_bytes = 2 * PART
    client.upload()
    assert client.is_intact()
