"""Each compatibility check fails on a store with the matching defect."""

import re
from dataclasses import replace
from datetime import timedelta
from functools import partial
from threading import Barrier
from types import SimpleNamespace

import pytest
import urllib3
from support.aliased_uploads import AliasesUploads
from support.fake_minio import EXTRACTION, TRAILER, as_minio
from support.memory_store import MemoryBucket, MemoryStore

from gradsharding._shared.store import Completion
from gradsharding._shared.store.checks import FACTS, Bench, Result, examine
from gradsharding._shared.store.preflight import WRITERS
from gradsharding._shared.store.wire.retry import RetryPolicy
from gradsharding.errors import StoreRefused, StoreUnreachable


class ReadsWhatWasBefore(MemoryBucket):
    before = None

    def put(self, key, body, metadata=None):
        self.before = self.store.content(self.name).objects.get(key)
        super().put(key, body, metadata)

    def get(self, key):
        return self.before and self.before.body


class RunsLate(MemoryBucket):
    clock_offset = timedelta(hours=-1)


class ListsOtherSizes(MemoryBucket):
    def list(self, prefix, limit=None):
        return (replace(info, size=info.size + 1) for info in super().list(prefix, limit))


class ListsOnePage(MemoryBucket):
    def list(self, prefix, limit=None):
        return iter(list(super().list(prefix, limit))[:3])


class DecodesKeys(MemoryBucket):
    def put(self, key, body, metadata=None):
        super().put(key.replace("+", " "), body, metadata)


class RemovesOne(MemoryBucket):
    def delete(self, keys):
        super().delete(keys[1:])


class KnowsOneEtag(MemoryBucket):
    def stat(self, key, version_id=None):
        seen = super().stat(key, version_id)
        return seen and replace(seen, etag="0" * 32)


class ReadsOneByteMore(MemoryBucket):
    def read(self, key, start, length, etag, version_id=None):
        return super().read(key, start, length, etag, version_id) + b"x" * bool(length)


class PinsNothing(MemoryBucket):
    def read(self, key, start, length, etag, version_id=None):
        body = self.get(key) or b""
        return body[start : start + length]


class OverwritesAlways(MemoryBucket):
    def put_new(self, key, body):
        self.put(key, body)
        return True


class OverwritesWhateverIsThere(MemoryBucket):
    def put_over(self, key, body, etag):
        there = self.get(key) is not None
        if there:
            self.put(key, body)
        return there


class ChecksFirstAndWritesThen(MemoryBucket):
    """Behaves like SeaweedFS up to 4.16."""

    def __init__(self, store, name):
        super().__init__(store, name)
        self.all_have_looked = Barrier(WRITERS)

    def put_new(self, key, body):
        if "/one-winner/" not in key:
            return super().put_new(key, body)
        free = self.stat(key) is None
        self.all_have_looked.wait(60)
        if free:
            self.put(key, body)
        return free


class JoinsBackwards(MemoryBucket):
    def complete_upload(self, key, upload, etags):
        done = super().complete_upload(key, upload, etags)
        body = self.get(key)
        if body:
            self.put(key, body[::-1])
        return done


class ListsTwentyParts(MemoryBucket):
    def list_parts(self, key, upload):
        parts = super().list_parts(key, upload)
        return parts and dict(list(parts.items())[:20])


class JoinsWhatIsThere(MemoryBucket):
    """Complete ignores the ETags in its request."""

    def complete_upload(self, key, upload, etags):
        listed = super().list_parts(key, upload) or {}
        newest = {number: known[-1] for number, known in listed.items()}
        return super().complete_upload(key, upload, newest)


class KeepsTheLastBodyUnderBothEtags(MemoryBucket):
    def complete_upload(self, key, upload, etags):
        begun = self.store.content(self.name).upload(upload, key)
        if begun is not None:
            for kept in begun.parts.values():
                kept[:] = [(etag, kept[-1][1]) for etag, _ in kept]
        return super().complete_upload(key, upload, etags)


class TakesTwoForTwo(MemoryBucket):
    def complete_upload(self, key, upload, etags):
        parts = self.store.content(self.name).upload(upload, key)
        if parts is not None and "/parts-twice/" in key:
            return Completion.INVALID_PART
        return super().complete_upload(key, upload, etags)


class CompletesAgain(MemoryBucket):
    def complete_upload(self, key, upload, etags):
        done = super().complete_upload(key, upload, etags)
        if done is Completion.NO_SUCH_UPLOAD:
            self.put(key, b"")
            return Completion.COMPLETED
        return done


class AbortsNothing(MemoryBucket):
    def abort_upload(self, key, upload):
        return True


class ListsUploadsByPrefix(MemoryBucket):
    def list_uploads(self, key):
        content = self.store.content(self.name)
        return sorted(one for one, begun in content.uploads.items() if begun.key.startswith(key))


class HasOneVersion(MemoryBucket):
    def stat(self, key, version_id=None):
        seen = super().stat(key)
        return seen and replace(seen, version_id="1")


class Proxy:
    """A proxy between a reducer and the store that drops headers, caches, or hides 403s."""

    def __init__(self, web, drops=(), caches=False, welcomes=False):
        self._web, self._drops = web, drops
        self._caches, self._welcomes = caches, welcomes
        self._cache = {}

    def request(self, method, url, headers=None, body=None):
        kept = {name: value for name, value in (headers or {}).items() if name not in self._drops}
        response = self._web.request(method, url, headers=kept, body=body)
        if self._caches and method == "GET":
            response = self._cache.setdefault(url, response)
        if self._welcomes and response.status == 403:
            return type("Welcome", (), {"status": 200, "data": b"", "headers": {}})()
        return response


def defective(of):
    def change(bench):
        bucket = of(bench.bucket.store, bench.bucket.name)
        return replace(bench, bucket=bucket, three_a_page=bucket)

    return change


def behind(**habits):
    return lambda bench: replace(bench, web=Proxy(bench.web, **habits))


def shouting(bench):
    def put(key, body, metadata):
        bench.bucket.put(key, body, {name.upper(): value for name, value in metadata.items()})

    return replace(bench, put_with_metadata=put)


def copying(bench):
    """Behave like MinIO, which accepts unsigned headers."""

    class Copies:
        def request(self, method, url, headers, body):
            key = headers["x-amz-copy-source"].removeprefix(f"/{bench.bucket.name}/")
            return bench.web.request(method, url, body=bench.bucket.get(key))

    return replace(bench, web=Copies())


def joining_small_parts(bench):
    bench.bucket.store.min_part = 0
    return bench


def needing_equal_parts(bench):
    bench.bucket.store.equal_parts = True
    return bench


def ignoring_checksums(bench):
    return replace(bench, put_signed=lambda key, body, _headers: bench.bucket.put(key, body))


def responding(change):
    """Pass each request to ``change(method, headers, send)``, which returns the response."""

    def wrap(bench):
        def request(method, url, headers, body):
            send = partial(bench.web.request, method, url, headers=headers, body=body)
            return change(method, headers, send)

        return replace(bench, web=SimpleNamespace(request=request))

    return wrap


def opaque_etags(declared):
    def change(_method, _headers, send):
        response = send()
        response.headers.update({"ETag": f'"{"f" * 32}"', **declared})
        return response

    return responding(change)


def completing_over_others(bench):
    bench.bucket.store.atomic_complete = False
    return bench


DEFECTS = {
    "read-after-write": (defective(ReadsWhatWasBefore), "None, not b'body'"),
    "listing": (defective(ListsOtherSizes), "size.*5, not 4"),
    "clock": (defective(RunsLate), "60 min ahead"),
    "pages": (defective(ListsOnePage), "listing of ''"),
    "odd-keys": (defective(DecodesKeys), r"'a\+b'.*listing"),
    "removal": (defective(RemovesOne), "listing.*removal/a"),
    "etag": (defective(KnowsOneEtag), "ETags.*1, not 3"),
    "ranges": (defective(ReadsOneByteMore), "100 bytes at offset 0"),
    "pinned-read": (defective(PinsNothing), "overwritten.*not rejected"),
    "conditional-write": (defective(OverwritesAlways), "second.*True, not False"),
    "one-winner": (defective(ChecksFirstAndWritesThen), "[2-8], not 1"),
    "urls": (behind(drops=("Range",)), r"range is \(200"),
    "urls-expire": (behind(welcomes=True), "expired.*200, not 403"),
    "urls-do-one-thing": (behind(welcomes=True), "PUT.*GET.*200, not 403"),
    "urls-copy-nothing": (copying, "x-amz-copy-source"),
    "minio-policy": (as_minio, "trailer is 200, not 403"),
    "parts": (defective(JoinsBackwards), "concatenation"),
    "parts-listed": (defective(ListsTwentyParts), "list of parts"),
    "parts-checked": (opaque_etags({}), "'f{32}'.*MD5"),
    "parts-unequal": (needing_equal_parts, "unequal.*'INVALID_PART'"),
    "signed-checksum": (ignoring_checksums, "Content-MD5.*not rejected"),
    "parts-unknown": (defective(JoinsWhatIsThere), "wrong.*'COMPLETED', not 'INVALID_PART'"),
    "parts-small": (joining_small_parts, "small.*'COMPLETED', not 'INVALID_PART'"),
    "parts-by-etag": (defective(KeepsTheLastBodyUnderBothEtags), "b'newer', not b'older'"),
    "parts-twice": (defective(TakesTwoForTwo), "'INVALID_PART', not 'COMPLETED'"),
    "complete-once": (completing_over_others, "'COMPLETED', not 'KEY_EXISTS'"),
    "complete-again": (defective(CompletesAgain), "b'', not b'ours'"),
    "abort": (defective(AbortsNothing), "part.*200, not 404"),
    "uploads-listed": (defective(ListsUploadsByPrefix), "uploads of 'x'"),
    "conditional-overwrite": (defective(OverwritesWhateverIsThere), "second.*True, not False"),
    "metadata": (shouting, r"\{'NUM-EXAMPLES': '42'\}"),
    "etag-is-md5": (defective(KnowsOneEtag), "ETag.*'0000"),
    "versions": (defective(HasOneVersion), "version ID"),
}  # fmt: skip

LIMITATIONS = {
    "clock",
    "conditional-overwrite", "metadata", "etag-is-md5", "versions", "urls-copy-nothing", "parts-unequal", "signed-checksum",
    "minio-policy", "complete-once",
}  # fmt: skip


@pytest.fixture
def bench(request):
    two_bodies = getattr(request, "param", "") == "parts-by-etag"
    with (
        MemoryStore(versioned=True, keep_both_parts=two_bodies) as store,
        urllib3.PoolManager(retries=False, timeout=30) as web,
    ):
        bucket = store.bucket("b")
        yield Bench(
            bucket, "doctor/", web, bucket.put, bucket, patience=0.2,
            put_signed=bucket.put_signed, retry_policy=RetryPolicy(pause=0.001),
        )  # fmt: skip


def named(name):
    return next(fact for fact in FACTS if fact.name == name)


def test_every_check_has_a_defective_store():
    assert set(DEFECTS) == {fact.name for fact in FACTS}
    assert len({fact.holds for fact in FACTS}) == len(FACTS)


@pytest.mark.parametrize(
    ("bench", "name"), [(name, name) for name in DEFECTS], indirect=["bench"], ids=DEFECTS
)
def test_check_detects_defect(bench, name):
    change, expected = DEFECTS[name]
    [finding] = examine(change(bench), facts=[named(name)])
    assert finding.result is Result.BROKEN
    assert re.search(expected, finding.saw), finding.saw
    assert finding.prevents == (name not in LIMITATIONS)


def results(bench, *names):
    return {one.fact.name: one.result for one in examine(bench, facts=list(map(named, names)))}


def test_upload_may_be_listed_under_other_ids(bench):
    found = results(defective(AliasesUploads)(bench), "odd-keys", "complete-once", "uploads-listed")
    assert set(found.values()) == {Result.HOLDS}


def test_listed_id_must_name_its_upload(bench):
    class ListsUselessIds(AliasesUploads):
        abort_upload = MemoryBucket.abort_upload

    found = results(defective(ListsUselessIds)(bench), "uploads-listed")
    assert found == {"uploads-listed": Result.BROKEN}


@pytest.mark.parametrize(
    ("declared", "result"),
    [
        ({"x-amz-server-side-encryption": "aws:kms"}, Result.HOLDS),
        ({"x-amz-server-side-encryption-customer-algorithm": "AES256"}, Result.HOLDS),
        ({"x-amz-server-side-encryption": "AES256"}, Result.BROKEN),
    ],
)
def test_opaque_etag_needs_declared_encryption(bench, declared, result):
    assert results(opaque_etags(declared)(bench), "parts-checked") == {"parts-checked": result}


@pytest.mark.parametrize("server", ["MinIO", "nginx"])
@pytest.mark.parametrize(
    ("denied", "result"),
    [
        ([TRAILER, EXTRACTION], Result.HOLDS),
        ([TRAILER], Result.BROKEN),
        ([EXTRACTION], Result.BROKEN),
        (["authorization"], Result.BROKEN),
    ],
)
def test_minio_must_deny_exactly_the_risky_uploads(bench, server, denied, result):
    assert results(as_minio(bench, denied, server), "minio-policy") == {"minio-policy": result}


@pytest.mark.parametrize(("stores", "result"), [(False, Result.HOLDS), (True, Result.BROKEN)])
def test_aborted_upload_may_get_500_if_nothing_is_stored(bench, stores, result):
    class RespondsWith500(MemoryBucket):
        def complete_upload(self, key, upload, etags):
            if stores:
                self.put(key, b"part")
            return Completion.UNCLEAR

    assert results(defective(RespondsWith500)(bench), "abort") == {"abort": result}


def test_repeated_complete_may_succeed(bench):
    class RepeatsSuccess(MemoryBucket):
        def complete_upload(self, key, upload, etags):
            super().complete_upload(key, upload, etags)
            return Completion.COMPLETED

    assert (
        results(defective(RepeatsSuccess)(bench), "complete-again")["complete-again"]
        is Result.HOLDS
    )


@pytest.mark.parametrize("transient", [Completion.CONFLICT, Completion.UNCLEAR])
@pytest.mark.parametrize(("failures", "result"), [(2, Result.HOLDS), (3, Result.BROKEN)])
def test_check_restarts_after_transient_complete(bench, transient, failures, result):
    pending = [transient] * failures
    bench.bucket.store.on_complete = lambda _key, _upload: pending.pop() if pending else None
    assert results(bench, "parts-twice") == {"parts-twice": result}
    assert bench.bucket.store.content("b").uploads == {}


def test_checks_pass_when_throttled_and_send_no_unsigned_headers(bench):
    sent, puts = set(), []

    def change(method, headers, send):
        sent.update(name.lower() for name in headers)
        puts.append(method)
        if len(puts) % 2:
            return SimpleNamespace(status=429)
        return send()

    names = ("odd-keys", "urls", "parts-checked", "parts-by-etag", "parts-twice", "abort")
    assert set(results(responding(change)(bench), *names).values()) == {Result.HOLDS}
    assert sent == {"if-match", "range"}


def test_expired_url_may_be_400(bench):
    expired = responding(lambda *_: SimpleNamespace(status=400))
    assert results(expired(bench), "urls-expire") == {"urls-expire": Result.HOLDS}


def test_caching_proxy_is_detected(bench):
    [finding] = examine(behind(caches=True)(bench), facts=[named("urls")])
    assert "(206, b'234', 'bytes 2-4/10'), not (206, b'89'" in finding.saw
    assert "cache" in finding.mend


def test_versions_check_is_skipped_without_versioning(bench):
    bench.bucket.store.versioned = False
    [finding] = examine(bench, facts=[named("versions")])
    assert finding.result is Result.UNTRIED
    assert "versioning" in finding.saw
    assert not finding.prevents


class MayNot(MemoryBucket):
    def create_upload(self, key):
        raise StoreRefused("permission denied", "AccessDenied")


def test_missing_permission_fails_only_affected_checks(bench):
    findings = examine(defective(MayNot)(bench), facts=[named("listing"), named("abort")])
    assert [one.result for one in findings] == [Result.HOLDS, Result.BROKEN]
    assert findings[1].saw == "permission denied"
    assert bench.keys() == []


def test_outage_aborts_all_checks(bench):
    def gone(op, _key):
        if op == "put":
            bench.bucket.store.before = always
            always(op, _key)

    def always(_op, _key):
        raise StoreUnreachable("no response")

    bench.bucket.store.before = gone
    with pytest.raises(StoreUnreachable):
        examine(bench)


def test_failed_check_cleans_up(bench):
    examine(joining_small_parts(bench), facts=[named("parts-small"), named("uploads-listed")])
    content = bench.bucket.store.content("b")
    assert (content.objects, content.uploads) == ({}, {})


def test_interrupted_check_cleans_up(bench):
    def interrupt(op, _key):
        if op == "list_parts":
            bench.bucket.store.before = lambda op, key: None
            raise KeyboardInterrupt

    bench.bucket.store.before = interrupt
    with pytest.raises(KeyboardInterrupt):
        examine(bench, facts=[named("parts-listed")])
    content = bench.bucket.store.content("b")
    assert (content.objects, content.uploads) == ({}, {})


class RemovesNothing(MemoryBucket):
    def delete(self, keys):
        if keys:
            raise StoreRefused("may not remove", "AccessDenied")


def test_failed_cleanup_fails_the_check(bench):
    [finding] = examine(defective(RemovesNothing)(bench), facts=[named("listing")])
    assert (finding.result, finding.saw) == (Result.BROKEN, "may not remove")
