"""Keep ``download`` from replacing a user's own file under a name that the user did not choose."""

import hashlib
from contextlib import suppress
from pathlib import Path

from gradsharding._site.federation.access.url_file import file_version
from gradsharding._site.federation.user_folder import user_state_folder
from gradsharding._site.model_files.locating import read_header
from gradsharding._site.transport.connection.access import Access
from gradsharding._site.transport.objects.options import DownloadOptions
from gradsharding._site.transport.objects.receiving import PartialDownload, source_of
from gradsharding.errors import UpdateError
from gradsharding.formats import format_of
from gradsharding.formats.metadata.num_examples import OUTPUT_NUM_EXAMPLES


def may_replace(file: Path, store: Access, key: str) -> bool:
    """Check whether a file is missing, an earlier download, a round's model or the object itself."""
    if not file.is_file():
        return True
    with suppress(OSError):
        if _record_of(file).read_text() == repr(file_version(file)):
            return True
    with suppress(UpdateError):
        format_ = format_of(key)
        if format_ and OUTPUT_NUM_EXAMPLES in read_header(file, format_).metadata:
            return True
    stored = store.head(key)
    if stored is None:
        return False
    transfer = PartialDownload(store, source_of(key, stored), file, DownloadOptions())
    return transfer.verify_existing() is not None


def record_download(file: Path) -> None:
    """Remember the file, because nothing in an initial model shows that it was downloaded."""
    with suppress(OSError):
        record = _record_of(file)
        record.parent.mkdir(parents=True, exist_ok=True)
        record.write_text(repr(file_version(file)))


def _record_of(file: Path) -> Path:
    digest = hashlib.sha256(bytes(file.resolve())).hexdigest()
    return user_state_folder() / f"download-{digest[:24]}"
