"""Store the restarts of a series in one object, which every runner updates conditionally.

After a restart, the newest manifest may belong to a round that no longer counts. Whatever reads a
series' rounds must therefore read this record first.
"""

from dataclasses import asdict, replace

from gradsharding._shared.documents.keys import SERIES_SUFFIX
from gradsharding._shared.documents.shapes import (
    DocumentError,
    count,
    list_of,
    load,
    nullable,
    record,
    scalar,
)
from gradsharding._shared.store import Bucket
from gradsharding.api.restarts import NO_RESTARTS, Restart, Restarts
from gradsharding.api.series import NUMBER, SeriesSpec
from gradsharding.errors import ResourceError, StoreRefused
from gradsharding_reducer.task import canonical_json

VERSION = 1

_RESTART = record(
    {
        "round": count,
        "model_round": nullable(count),
        "discarded": list_of(count),
        "abandoned": list_of(count),
    }
)
_DOCUMENT = record(
    {
        "version": scalar(str(VERSION), lambda value: value == VERSION),
        "entries": list_of(count),
        "history": list_of(_RESTART),
    }
)


def restarts_key(series: SeriesSpec) -> str:
    """Return the record's key in the output bucket.

    It belongs to no round, so it outlives retention and a change of ``firstRound``. The ending
    keeps it from being copied as a config file.
    """
    return str(series.template["output"]["key"]).replace(NUMBER, "restarts") + SERIES_SUFFIX


def with_restarts(series: SeriesSpec, output: Bucket) -> SeriesSpec:
    """Return the spec with its stored restarts; see ``read_restarts``."""
    return replace(series, restarts=read_restarts(series, output))


def read_restarts(series: SeriesSpec, output: Bucket) -> Restarts:
    """Read the record with one request. Raises ResourceError if it is damaged, and StoreError."""
    key = restarts_key(series)
    try:
        body = output.get(key)
    except StoreRefused as error:
        # Permissions that name only the rounds' own keys suffice until a round is discarded.
        if error.code == "AccessDenied" and not series.discarded_rounds:
            return NO_RESTARTS
        raise
    if body is None:
        return NO_RESTARTS
    try:
        document = load(body, _DOCUMENT)
    except DocumentError as error:
        raise ResourceError(
            f"{output.name}/{key} is not a valid record of discarded rounds: {error}. Restore it, "
            "or delete it so that a runner rebuilds it from spec.discardedRounds"
        ) from None
    history = tuple(
        Restart(row["round"], row["model_round"], tuple(row["discarded"]), tuple(row["abandoned"]))
        for row in document["history"]
    )
    return Restarts(history, tuple(document["entries"]))


def write_restarts(series: SeriesSpec, output: Bucket, new: Restarts) -> None:
    """Store ``new``, unless the record no longer holds ``series.restarts``.

    Another runner may have been first, so read the record afterwards. Raises as ``read_restarts``.
    """
    key = restarts_key(series)
    body = canonical_json({"version": VERSION, **asdict(new)})
    # If it is replaced after this request, the ETag is stale and the write fails safely.
    info = output.stat(key)
    if read_restarts(series, output) != series.restarts:
        return
    if info is None:
        output.put_new(key, body)
    else:
        output.put_over(key, body, info.etag)
