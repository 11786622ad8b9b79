"""Choose how a reducer reaches its store."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding_reducer.network.s3_client import Channel

if TYPE_CHECKING:
    from gradsharding_reducer.network.allowed_origins import AllowedOrigins


def channel_type(allowed: AllowedOrigins) -> type[Channel]:
    """Return the channel for a server, or for a trial's folder."""
    if not allowed.folders:
        return Channel
    # Imported here, so that only a trial's reducers have code that opens such files.
    from gradsharding_reducer.folder_store.channel import FolderChannel

    return FolderChannel
