"""Checks of reads, writes, listings and preconditions on whole objects."""

import re

from gradsharding._shared.store import Bucket, ObjectInfo
from gradsharding._shared.store.checks.bench import (
    LIFETIME,
    Bench,
    Broken,
    Untried,
    md5,
    raising,
    same,
    stored_etag,
)
from gradsharding._shared.store.preflight import WRITERS, race
from gradsharding._shared.store.wire.requests import content_md5
from gradsharding.errors import ObjectGone, StoreRefused, TooManyObjects

ODD_KEYS = (
    "a b", "a+b", "a%2Bb", "a%b", "ümläut €😀", "a&b<c>'\"", "~t*(!)@:,;=$", "q?x=1#f", "tab\there", " blank ends ",
    "back.slash", "a/b/c", "a-b", "a",
)  # fmt: skip

# No key is a folder of another: MinIO stores such keys, but does not list them.
LISTED = ("a/b", "a-b", "a!", "a/c/d", "B", "b", "ä", "z/1", "z/2", "z.3", "😀", "￿")


def read_after_write(bench: Bench) -> None:
    bucket = bench.bucket
    key = f"{bench.prefix}x"
    same("the content before the first write", bucket.get(key), None)
    for body in (b"body", b"", b"another"):
        bucket.put(key, body)
        same("the content after a write", bucket.get(key), body)


def listing_matches_head(bench: Bench) -> None:
    bucket = bench.bucket
    key = f"{bench.prefix}x"
    bucket.put(key, b"body")
    found = list(bucket.list(bench.prefix))
    same("the listing after a write", [info.key for info in found], [key])
    stored = bucket.stat(key)
    if stored is None:
        raise Broken("HEAD does not find a listed object")
    for name in ("size", "etag", "last_modified"):
        same(f"the {name} in the listing", getattr(found[0], name), getattr(stored, name))
    same("the object's size", stored.size, 4)
    if not re.fullmatch(r"\d{4}-\d\d-\d\dT\d\d:\d\d:\d\dZ", stored.last_modified):
        raise Broken(f"the object's modification time is {stored.last_modified!r:.40}")
    same("the HEAD result for a missing key", bucket.stat(f"{bench.prefix}none"), None)


def etag_follows_content(bench: Bench) -> None:
    bucket = bench.bucket
    key = f"{bench.prefix}x"
    etags = set[str]()
    for body in (b"one", b"two", b"the third one"):
        bucket.put(key, body)
        etags.add(stored_etag(bucket, key))
    same("the number of distinct ETags for three different bodies", len(etags - {""}), 3)


def etag_is_md5(bench: Bench) -> None:
    bucket = bench.bucket
    key = f"{bench.prefix}x"
    bucket.put(key, b"body")
    stored = bucket.stat(key)
    same("the ETag of an object", None if stored is None else stored.etag, md5(b"body"))
    _, etags = bench.upload(key, b"part")
    same("the ETag of a part", etags[1], md5(b"part"))


def metadata_is_kept(bench: Bench) -> None:
    key = f"{bench.prefix}x"
    bench.put_with_metadata(key, b"body", {"num-examples": "42"})
    stored = bench.bucket.stat(key)
    same("the metadata", None if stored is None else dict(stored.metadata), {"num-examples": "42"})
    _get_matches_head(bench, key, stored)


def odd_keys(bench: Bench) -> None:
    bucket = bench.bucket
    for name in ODD_KEYS:
        key = bench.prefix + name
        what = f"for the key {name!r},"
        bucket.put(key, b"one")
        same(f"{what} the listing", bench.keys(), [key])
        response = bench.request("PUT", bucket.presign_put(key, LIFETIME), body=b"two")
        same(f"{what} the status of a presigned PUT", response.status, 200)
        same(f"{what} the content", bucket.get(key), b"two")
        stored = bucket.stat(key)
        same(f"{what} the size", None if stored is None else stored.size, 3)
        fetched = bench.request("GET", bucket.presign_get(key, None, LIFETIME))
        same(f"{what} the body of a presigned GET", fetched.data, b"two")
        upload, etags = bench.upload(key, b"part")
        same(f"{what} the number of uploads", len(bucket.list_uploads(key)), 1)
        same(f"{what} the list of parts", bucket.list_parts(key, upload), {1: [etags[1]]})
        bucket.abort_upload(key, upload)
        bucket.delete([key])
        same(f"{what} the listing after its deletion", bench.keys(), [])


def pages(bench: Bench) -> None:
    bucket = bench.three_a_page
    prefix = bench.prefix
    keys = sorted((prefix + name for name in LISTED), key=str.encode)
    for key in keys:
        bucket.put(key, b"x")
    for under in ("", "a", "z/"):
        wanted = [key for key in keys if key.startswith(prefix + under)]
        found = [info.key for info in bucket.list(prefix + under)]
        same(f"the paginated listing of {under!r}", found, wanted)
    same("a listing up to a limit", len(list(bucket.list(prefix, len(keys)))), len(keys))
    with raising("a listing beyond a limit", TooManyObjects):
        bucket.list(prefix, len(keys) - 1)


def removal(bench: Bench) -> None:
    bucket = bench.bucket
    first_key = f"{bench.prefix}a"
    second_key = f"{bench.prefix}b"
    bucket.put(first_key, b"x")
    bucket.put(second_key, b"x")
    bucket.delete([first_key, f"{bench.prefix}none"])
    bucket.delete([])
    same("the listing after a deletion", bench.keys(), [second_key])


def ranges(bench: Bench) -> None:
    bucket = bench.bucket
    key = f"{bench.prefix}x"
    body = bytes(range(100))
    bucket.put(key, body)
    stored = bucket.stat(key)
    etag = "" if stored is None else stored.etag
    for start, length in ((0, 100), (99, 1), (5, 0), (17, 40)):
        received = bucket.read(key, start, length, etag)
        same(
            f"the range of {length} bytes at offset {start}", received, body[start : start + length]
        )
    _get_matches_head(bench, key, stored)
    for start in (95, 100, 1000):
        with raising(f"a read of 10 bytes at offset {start} of 100", StoreRefused) as errors:
            bucket.read(key, start, 10, etag)
        same(
            "the error code of a read past the end", getattr(errors[0], "code", ""), "InvalidRange"
        )


def _get_matches_head(
    bench: Bench, key: str, stored: ObjectInfo | None, bucket: Bucket | None = None
) -> None:
    """Check that GET and HEAD report the same properties."""
    if stored is None:
        raise Broken("HEAD does not find an object that was just written")
    info, _ = (bucket or bench.bucket).read_first(key, 1, stored.etag)
    for name in ("size", "etag", "last_modified", "version_id", "metadata"):
        same(f"the {name} reported by GET", getattr(info, name), getattr(stored, name))


def pinned_reads(bench: Bench) -> None:
    bucket = bench.bucket
    key = f"{bench.prefix}x"
    bucket.put(key, b"one")
    etag = stored_etag(bucket, key)
    bucket.put(key, b"two")
    for description, at, status in (("an overwritten", key, 412), ("a missing", f"{key}y", 404)):
        with raising(f"a read of {description} object with If-Match", ObjectGone) as errors:
            bucket.read(at, 0, 3, etag)
        same(f"the status for {description} object", getattr(errors[0], "status", 0), status)


def first_write_wins(bench: Bench) -> None:
    bucket = bench.bucket
    key = f"{bench.prefix}x"
    same("the success of the first conditional write", bucket.put_new(key, b"first"), True)
    same("the success of the second conditional write", bucket.put_new(key, b"second"), False)
    same("the stored content", bucket.get(key), b"first")


def one_write_wins_at_once(bench: Bench) -> None:
    for attempt in range(3):
        key = f"{bench.prefix}{attempt}"
        winners = race(bench.bucket, key, WRITERS)
        same(f"the number of successes among {WRITERS} concurrent writes", len(winners), 1)
        same("the stored content", bench.bucket.get(key), winners[0])


def signed_checksum_is_enforced(bench: Bench) -> None:
    if bench.put_signed is None:
        raise Untried("this connection cannot sign headers")
    key = f"{bench.prefix}x"
    with raising("a body that does not match its Content-MD5", StoreRefused) as rejected:
        bench.put_signed(key, b"damaged", content_md5(b"intact"))
    same("the error code", getattr(rejected[0], "code", ""), "BadDigest")
    same("the stored content", bench.bucket.get(key), None)


def overwrites_what_was_read(bench: Bench) -> None:
    bucket = bench.bucket
    key = f"{bench.prefix}x"
    same("the success of overwriting a missing key", bucket.put_over(key, b"x", md5(b"x")), False)
    bucket.put(key, b"first")
    etag = stored_etag(bucket, key)
    same("the success of the first overwrite", bucket.put_over(key, b"second", etag), True)
    same("the success of the second overwrite", bucket.put_over(key, b"third", etag), False)
    same("the stored content", bucket.get(key), b"second")


def versions(bench: Bench) -> None:
    bucket = bench.versioned or bench.bucket
    key = f"{bench.prefix}a+b ü"
    bucket.put(key, b"the first")
    first = bucket.stat(key)
    if first is not None and first.version_id in (None, "null"):
        raise Untried("versioning is not enabled on the bucket")
    bucket.put(key, b"the second one")
    second = bucket.stat(key)
    if first is None or second is None or first.version_id == second.version_id:
        raise Broken("an overwritten object keeps its version ID")
    _get_matches_head(bench, key, second, bucket)
    for when in ("an overwritten", "a deleted"):
        same(f"the HEAD result for {when} version", bucket.stat(key, first.version_id), first)
        received = bucket.read(key, 4, 5, first.etag, first.version_id)
        same(f"a range of {when} version", received, b"first")
        url = bucket.presign_get(key, first.version_id, LIFETIME)
        same(f"a presigned GET of {when} version", bench.request("GET", url).data, b"the first")
        bucket.delete([key])
        same("the HEAD result for a deleted object", bucket.stat(key), None)
    with raising("a read of a version with a wrong ETag", ObjectGone) as other:
        bucket.read(key, 0, 3, md5(b"other"), first.version_id)
    same("the status for a wrong ETag", getattr(other[0], "status", 0), 412)
    with raising("a read beyond the end of a version", StoreRefused) as beyond:
        bucket.read(key, 5, 9, first.etag, first.version_id)
    same("the error code of a read past the end", getattr(beyond[0], "code", ""), "InvalidRange")
    bucket.put(f"{key}y", b"y")
    foreign = bucket.stat(f"{key}y")
    version = None if foreign is None else foreign.version_id
    same("the HEAD result for another object's version", bucket.stat(key, version), None)
    with raising("a read of another object's version", ObjectGone) as gone:
        bucket.read(key, 0, 3, first.etag, version)
    same("the status for another object's version", getattr(gone[0], "status", 0), 404)
