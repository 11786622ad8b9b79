"""Upload one object idempotently, in a single PUT or in parts."""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING

from gradsharding._site.transport.connection.access import CANNOT_SIGN
from gradsharding._site.transport.objects.stored import Destination, collision_warning
from gradsharding.errors import UpdateError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from gradsharding._site.transport.connection.access import Access
    from gradsharding._site.transport.objects.options import UploadOptions
    from gradsharding._site.transport.sources.content import Content
    from gradsharding.errors import ModelWarning


@dataclass(frozen=True, slots=True)
class Uploaded:
    """A stored update.

    Attributes:
        key: The object key. For a multi-file checkpoint, the key of its index.
        bytes: The total size.
        etag: The ETag by which rounds identify the update.
        bytes_sent: Sent by this call: less than ``bytes`` after a resume, 0 if the object existed.
        warnings: What may be wrong with the update, such as weights that were left out.
        sat_out: The site had no examples, so it gave notice instead of sending an update.
        unconfirmed: The store's last response was lost, so the update may not have arrived.
    """

    key: str
    bytes: int
    etag: str
    bytes_sent: int
    warnings: tuple[ModelWarning, ...] = ()
    sat_out: bool = False
    unconfirmed: bool = False


def send(
    content: Content, store: Access, key: str, metadata: Mapping[str, str], options: UploadOptions
) -> Uploaded:
    """Store validated content under ``key`` unless the key already has it.

    The exceptions are those of ``upload``.
    """
    # Imported here, so that importing the client stays fast.
    from gradsharding._site.transport.objects.adapting import AdaptiveUpload
    from gradsharding._site.transport.objects.single_put import SinglePut, is_own_write
    from gradsharding._site.transport.objects.writing import Writer

    part_bytes, issued = store.cut(key, content.size, options.part_bytes)
    destination = Destination(store, key, content, metadata, part_bytes, options.origin)
    writer = Writer(destination, options)

    def result(size: int, etag: str) -> Uploaded:
        warnings = (collision_warning(key),) if destination.saw_other_origin else ()
        return Uploaded(key, size, etag, writer.bytes_sent, warnings)

    damaged = None
    if (stored := destination.head()) is not None:
        # Progress never decreases, so it would stand still while a replacement is being sent.
        report = None if options.replace else writer.report_recognized
        if destination.matches(stored, report):
            options.progress(content.size, content.size)
            return result(content.size, stored.etag)
        if not options.replace:
            if not is_own_write(destination, stored):
                raise destination.key_exists()
            damaged = stored.etag
    if metadata and not store.can_sign:
        raise UpdateError(CANNOT_SIGN)
    if damaged is not None:
        return result(content.size, SinglePut(writer, damaged).run())
    return result(content.size, AdaptiveUpload(writer, issued).run())
