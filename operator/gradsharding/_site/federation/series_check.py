"""Check an update that is uploaded with a series' URLs, but without ``Federation``."""

import time

from gradsharding._shared.documents.urls import UrlSet
from gradsharding._site.federation.errors import IdentityRequired
from gradsharding._site.federation.federation import Federation
from gradsharding.api.pointer import Pointer
from gradsharding.errors import ResourceError, StoreError, UpdateError
from gradsharding.formats import UpdateHeader
from gradsharding.formats.metadata.content import is_marked_deltas


def check_for_series(urls: UrlSet, update: UpdateHeader) -> None:
    """Raise UpdateError if the URLs are for a series that would reject the update."""
    if urls.pointer is None:
        return
    try:
        with Federation(urls=urls) as federation:
            pointer = federation.poll(until=time.monotonic())
    except StoreError, ResourceError:
        return  # the round decides
    if pointer is not None:
        check_for_pointer(pointer, update)


def check_for_pointer(pointer: Pointer, update: UpdateHeader) -> None:
    """Raise UpdateError if the pointer is of a series that takes only deltas, unlike the update."""
    if pointer.roster is not None:
        raise UpdateError(str(IdentityRequired(pointer.series)))
    if is_marked_deltas(update.metadata):
        return
    if pointer.compression is not None:
        raise UpdateError(
            f"the series {pointer.series!r} is compressed and accepts only updates whose metadata "
            "key gradsharding.content is Deltas: use gradsharding join, or save the update with "
            "save_update(..., as_delta=MODEL, "
            f'encoding="{pointer.compression.lower()}")'
        )
    if pointer.max_staleness is not None:
        raise UpdateError(
            f"the series {pointer.series!r} has late updates and accepts only updates whose "
            "metadata key gradsharding.content is Deltas: use gradsharding join, or save the "
            "update with save_update(..., as_delta=MODEL)"
        )
