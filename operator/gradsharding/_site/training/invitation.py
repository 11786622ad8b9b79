"""Say which invitation a site uses, since the script and the environment can each name one."""

from __future__ import annotations

import filecmp
import os
from pathlib import Path
from typing import TYPE_CHECKING

from gradsharding._shared.documents.invitation import read_urls
from gradsharding._site.in_process.messages import report, tell
from gradsharding.errors import ResourceError

if TYPE_CHECKING:
    from gradsharding._shared.documents.invitation import Invitation
    from gradsharding._shared.documents.urls import UrlSet

    Urls = UrlSet | Invitation | str | os.PathLike[str]

INVITATION_VARIABLE = "GRADSHARDING_INVITATION"


def announce(client: str, urls: Urls | None) -> None:
    """Report the site's name, and warn if the environment names another invitation than ``urls``."""
    report(f"joining as {client!r}")
    variable = os.environ.get(INVITATION_VARIABLE)
    if variable and not _holds(Path(variable), urls):
        argument = "store, pointer and client" if urls is None else "the invitation"
        tell(
            f"ignoring {INVITATION_VARIABLE}, which differs from the script's arguments, so this "
            f"site's training counts as that of {client!r}: remove {argument} from the call of "
            "Site or federate, or unset the variable"
        )


def _holds(file: Path, urls: Urls | None) -> bool:
    """Check whether a file has these URLs. A pipe is not read, since that works only once."""
    try:
        if isinstance(urls, str | os.PathLike):
            return file.samefile(urls) or filecmp.cmp(file, urls, shallow=False)
        return file.is_file() and read_urls(file) == urls
    except OSError, ResourceError:
        return False
