"""Find what a finished series should not have left in its bucket."""

import re
import time
from dataclasses import dataclass

from chaos.checks import round_keys, update_keys
from chaos.history import MANIFEST_SUFFIX
from support.e2e.training import NAMES, POINTER, model_key

from gradsharding._coordinator.rounds.views import ANYONE, view_key
from gradsharding._shared.documents.status_notice import status_key
from gradsharding._shared.secure.phases import Phase, message_key, published_key

CLEANUP_SECONDS = 30
"""The time that the runner gets to tidy up after it has announced the end."""
SWEEP_SECONDS = 1700
"""The operator sweeps a round 25 minutes after its end, for the writes of abandoned reducers."""
_POLL_SECONDS = 10
_ACCESS_DOCUMENT = re.compile(re.escape(POINTER) + r"\.access/([^/]+)/\.[0-9a-f]{32}\.json")
_CLAIMED = "|".join(map(re.escape, (POINTER, model_key("owner"))))
_CLAIM = re.compile(rf"({_CLAIMED})\.[a-z0-9-]+\.owner\.series\.json")


@dataclass(frozen=True)
class Leftover:
    """An object or upload that should not remain.

    Attributes:
        message: The violation.
        is_swept: Whether the operator's sweep may still remove it.
        is_late_record: Whether it is a shard record, which an abandoned reducer may write late.
        key: The key of an object.
    """

    message: str
    is_swept: bool = False
    is_late_record: bool = False
    key: str = ""


def find_leftovers(bucket, rounds, is_secure=False):
    """Return the unexpected objects and all multipart uploads."""
    return [*_objects(bucket, rounds, is_secure), *_uploads(bucket, rounds)]


def wait_for_cleanup(find, log, clock=time.monotonic, sleep=time.sleep):
    """Return the leftovers from ``find`` that remain. Only those that are swept get a long wait."""
    started = clock()
    while left := find():
        limit = SWEEP_SECONDS if all(item.is_swept for item in left) else CLEANUP_SECONDS
        remaining = started + limit - clock()
        if remaining <= 0:
            break
        log(f"waiting up to {remaining:.0f} s for cleanup: {left[0].message} ({len(left)} in all)")
        sleep(_POLL_SECONDS)
    return left


def _kept_keys(rounds):
    keys = {POINTER, f"{POINTER}.access/.invited.json", model_key(0)}
    keys.add(model_key("summary") + ".series.json")
    for number in range(1, rounds + 1):
        keys.update(round_keys(number))
        keys.add(model_key(number) + MANIFEST_SUFFIX)
        keys.add(model_key(number) + ".series.json")
        keys.add(model_key(number) + ".sites.series.json")
        keys.update(view_key(model_key(number), name) for name in (ANYONE, *NAMES))
        keys.add(f"training/{number}/updates.owner.series.json")
    return keys


def _transcript_keys(rounds):
    for number in range(1, rounds + 1):
        prefix = f"training/{number}/updates/"
        for phase in Phase:
            yield published_key(prefix, phase)
            yield from (message_key(prefix, phase, name) for name in NAMES)


def _status_keys(rounds):
    for number in range(1, rounds + 1):
        yield from (status_key(f"training/{number}/updates/", name) for name in NAMES)


def _objects(bucket, rounds, is_secure):
    kept = _kept_keys(rounds)
    if is_secure:
        kept.update(_transcript_keys(rounds))
    else:  # secure sites send no status notices
        kept.update(_status_keys(rounds))
    round_stores = tuple(f"{model_key(number)}.round/" for number in range(1, rounds + 1))
    without_document = set(NAMES)
    for info in bucket.list(""):
        key = info.key
        if document := _ACCESS_DOCUMENT.fullmatch(key):
            member = document[1]
            if member not in without_document:
                # Its key is a secret, so the message names only the member.
                yield Leftover(f"a surplus access document of {member} was left")
            without_document.discard(member)
        elif key not in kept and not _CLAIM.fullmatch(key):
            is_swept = key.startswith(round_stores)
            yield Leftover(
                f"the object {key} was left", is_swept, is_swept and "/shards/" in key, key
            )


def _uploads(bucket, rounds):
    # MinIO lists uploads only by exact key, so every key of the series is queried.
    for number in range(1, rounds + 1):
        for key in round_keys(number):
            if uploads := bucket.list_uploads(key):
                message = f"{len(uploads)} multipart uploads of {key} were left"
                yield Leftover(message, is_swept=key not in update_keys(number))
