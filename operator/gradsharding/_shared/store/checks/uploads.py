"""Checks of multipart uploads, through which reducers write one output together."""

import os
from concurrent.futures import ThreadPoolExecutor

from gradsharding._shared.store import Completion
from gradsharding._shared.store.checks.bench import Bench, Broken, bare_etag, md5, one_of, same
from gradsharding._shared.store.s3.multipart import MIN_PART_BYTES
from gradsharding_reducer.network.etags import etag_mismatch

_MANY = 40


def parts_are_joined(bench: Bench) -> None:
    bucket = bench.bucket
    key = f"{bench.prefix}x"
    first = os.urandom(MIN_PART_BYTES)
    second = b"the last one may be small"
    upload, etags = bench.upload(key, first, second)
    listed = bucket.list_parts(key, upload)
    same("the list of parts", listed, {1: [etags[1]], 2: [etags[2]]})
    same("the HEAD result before Complete", bucket.stat(key), None)
    done = bench.complete(key, upload, etags)
    same("the result of Complete", done, Completion.COMPLETED)
    if bucket.get(key) != first + second:
        raise Broken("the object is not the concatenation of its parts")
    stored = bucket.stat(key)
    same("the object's size", None if stored is None else stored.size, len(first) + len(second))
    same("the list of uploads after Complete", list(bucket.list_uploads(key)), [])


def etag_confirms_part(bench: Bench) -> None:
    """Apply the reducers' ETag check to an intact part. If it fails, no reducer can finish."""
    key = f"{bench.prefix}x"
    body = b"intact"
    response = bench.put_part(key, bench.begin(key), 1, body)
    same("the status of a part", response.status, 200)
    etag = bare_etag(response)
    if not etag:
        raise Broken("the response to a part has no ETag")
    if etag_mismatch(etag, md5(body), response.headers.get):
        raise Broken(
            f"the ETag of a part is {etag!r}, not its MD5 {md5(body)!r}, and the response "
            "declares neither SSE-KMS nor SSE-C"
        )


def unequal_parts_are_joined(bench: Bench) -> None:
    key = f"{bench.prefix}x"
    upload, etags = bench.upload(key, bytes(MIN_PART_BYTES), bytes(MIN_PART_BYTES + 1), b"last")
    result = bench.complete(key, upload, etags)
    same("the result of Complete with unequal parts", result, Completion.COMPLETED)


def unknown_parts_are_rejected(bench: Bench) -> None:
    for name, etags in (("wrong", {1: md5(b"other")}), ("missing", {2: md5(b"one")})):
        key = f"{bench.prefix}{name}"
        upload, right = bench.upload(key, b"one")
        refused = bench.complete(key, upload, etags)
        same(f"the result of Complete with a {name} part", refused, Completion.INVALID_PART)
        done = bench.complete(key, upload, right)
        same("the result of a corrected Complete", done, Completion.COMPLETED)


def small_parts_are_rejected(bench: Bench) -> None:
    key = f"{bench.prefix}x"
    upload, etags = bench.upload(key, b"small", b"last")
    done = bench.complete(key, upload, etags)
    same("the result of Complete with a small first part", done, Completion.INVALID_PART)


def etag_chooses_the_body(bench: Bench) -> None:
    """Check that an old ETag never selects new bytes. A store may keep the last body or both."""
    bucket = bench.bucket
    key = f"{bench.prefix}x"
    upload, etags = bench.upload(key, b"older")
    newer = bench.put_part(key, upload, 1, b"newer")
    same("the status of a part that is sent again", newer.status, 200)
    listed = (bucket.list_parts(key, upload) or {}).get(1, [])
    if bare_etag(newer) not in listed:
        raise Broken("a part that was sent again is not listed with its new ETag")
    done = bench.complete(key, upload, etags)
    expected = {Completion.INVALID_PART: None, Completion.COMPLETED: b"older"}
    one_of("the result of Complete", done, tuple(expected))
    same("the stored content", bucket.get(key), expected[done])


def same_part_twice(bench: Bench) -> None:
    bucket = bench.bucket
    key = f"{bench.prefix}x"
    upload, _ = bench.upload(key, b"same")
    again = bench.put_part(key, upload, 1, b"same")
    same("the status of a part that is sent again", again.status, 200)
    etags = {1: bare_etag(again)}
    same("the result of Complete", bench.complete(key, upload, etags), Completion.COMPLETED)
    same("the stored content", bucket.get(key), b"same")


def taken_key_is_kept(bench: Bench) -> None:
    """Check the object only. The rejected upload may stay open, or be aborted as on R2."""
    bucket = bench.bucket
    key = f"{bench.prefix}x"
    upload, etags = bench.upload(key, b"ours")
    bucket.put(key, b"foreign")
    done = bucket.complete_upload(key, upload, etags)
    if done is Completion.UNCLEAR:
        done = bench.complete(key, upload, etags)
    if done is not Completion.CONFLICT:  # AWS S3 may report the other write as a 409
        same("the result of Complete on an existing key", done, Completion.KEY_EXISTS)
    same("the stored content", bucket.get(key), b"foreign")


def completed_twice(bench: Bench) -> None:
    bucket = bench.bucket
    key = f"{bench.prefix}x"
    upload, etags = bench.upload(key, b"ours")
    done = bench.complete(key, upload, etags)
    same("the result of Complete", done, Completion.COMPLETED)
    again = bench.complete(key, upload, etags)
    # AWS S3 repeats its 200.
    harmless = (Completion.COMPLETED, Completion.KEY_EXISTS, Completion.NO_SUCH_UPLOAD)
    one_of("the result of a repeated Complete", again, harmless)
    same("the stored content", bucket.get(key), b"ours")
    late = bench.put_part(key, upload, 1, b"late")
    same("the status of a part sent after Complete", late.status, 404)


def aborted_is_gone(bench: Bench) -> None:
    bucket = bench.bucket
    key = f"{bench.prefix}x"
    upload, etags = bench.upload(key, b"part")
    same("the success of aborting an upload", bucket.abort_upload(key, upload), True)
    late = bench.put_part(key, upload, 1, b"late")
    same("the status of a part sent after the abort", late.status, 404)
    same("the presence of the code NoSuchUpload", b"<Code>NoSuchUpload</Code>" in late.data, True)
    done = bucket.complete_upload(key, upload, etags)
    if done is Completion.CONFLICT:
        done = bench.complete(key, upload, etags)
    if done is not Completion.UNCLEAR:  # Ceph RGW responds with 500, and must store nothing
        same("the result of Complete", done, Completion.NO_SUCH_UPLOAD)
    same("the list of parts", bucket.list_parts(key, upload), None)
    same("the list of uploads", list(bucket.list_uploads(key)), [])
    same("the HEAD result for the key", bucket.stat(key), None)
    bucket.abort_upload(key, upload)  # SeaweedFS reports success, other stores NoSuchUpload


def uploads_of_one_key(bench: Bench) -> None:
    bucket = bench.bucket
    prefix = bench.prefix
    for name in ("x.y", "x/y", "w"):
        bench.begin(f"{prefix}{name}")
    key = f"{prefix}x"
    uploads = [bench.begin(key), bench.begin(key)]
    for name, wanted in (("x", 2), ("x.y", 1), ("no", 0)):
        listed = bucket.list_uploads(f"{prefix}{name}")
        same(f"the number of uploads of {name!r}", len(listed), wanted)
    # A store may list an upload under another ID, which must still name that upload.
    for upload in bucket.list_uploads(key):
        bucket.abort_upload(key, upload)
    for upload in uploads:
        same(
            "the list of parts after aborting the listed IDs", bucket.list_parts(key, upload), None
        )


def many_parts_are_listed(bench: Bench) -> None:
    key = f"{bench.prefix}x"
    upload = bench.begin(key)

    def put(number: int) -> tuple[int, str]:
        response = bench.put_part(key, upload, number, b"x")
        return response.status, bare_etag(response)

    with ThreadPoolExecutor(4) as pool:
        sent = list(pool.map(put, range(1, _MANY + 1)))
    same("the set of statuses of concurrent parts", {status for status, _ in sent}, {200})
    wanted = {number: [etag] for number, (_, etag) in enumerate(sent, 1)}
    same("the list of parts", bench.bucket.list_parts(key, upload), wanted)
