"""Move the ETags of unusable updates out of a pointer, as ``documents/withheld.py`` describes."""

import secrets
from collections import defaultdict
from dataclasses import replace

from gradsharding._shared.documents.withheld import own_withheld_key, withheld_json, withheld_key
from gradsharding._shared.store import Bucket
from gradsharding.api.pointer import Pointer
from gradsharding.api.series import SeriesSpec
from gradsharding.formats.names import member_of


def withhold(series: SeriesSpec, pointer: Pointer, home: Bucket, updates: Bucket) -> Pointer:
    """Store the lists in ``home``, and return the pointer to publish. Raises StoreError."""
    assert series.pointer is not None
    key = series.pointer.key
    by_client: dict[str, list[str]] = defaultdict(list)
    for number in (*series.earlier_rounds(pointer.round), pointer.round):
        _, prefix = series.updates_location(number)
        for info in updates.list(prefix):
            if info.etag in pointer.unusable:
                by_client[member_of(info.key, prefix)].append(info.etag)
    for client, etags in by_client.items():
        home.put(own_withheld_key(key, client), withheld_json(etags))
    name = secrets.token_hex(8)  # a hash of the ETags would confirm a guess too
    home.put(withheld_key(key, name), withheld_json(pointer.unusable))
    return replace(pointer, unusable=(), withheld=name)
