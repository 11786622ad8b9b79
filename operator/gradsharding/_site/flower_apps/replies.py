"""Keep the replies of a trial's sites in files, until the app's strategy has seen them."""

import os
from collections.abc import Iterable
from pathlib import Path
from typing import Any

from gradsharding._site.flower_apps import internals
from gradsharding._site.flower_apps.instructions import KEEPS_ARRAYS, REPLIES
from gradsharding._site.model_files.filesystem import replacing
from gradsharding_reducer.presence import exists

Replies = dict[str, Any]
"""The ``RecordDict`` of each site, by the site's name."""


def keep_reply(reply: Any, kind: str, number: int, site: str) -> None:
    """Write a reply, if a trial asks for that. Raises OSError, ValueError and SetupError."""
    folder = os.environ.get(REPLIES)
    if not folder:
        return
    if not os.environ.get(KEEPS_ARRAYS):
        reply = internals.records.RecordDict({**reply.metric_records, **reply.config_records})
    path = Path(folder, str(number), kind, site)
    path.parent.mkdir(parents=True, exist_ok=True)
    with replacing(path) as file:
        file.write(internals.serialize_state(reply))


def read_replies(folder: Path, kind: str, number: int, sites: Iterable[str]) -> Replies:
    """Return the replies that these sites have left, in the sites' order."""
    paths = [folder / str(number) / kind / site for site in sites]
    return {path.name: internals.parse_state(path.read_bytes()) for path in paths if exists(path)}
