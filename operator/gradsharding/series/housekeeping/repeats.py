"""Notice the members whose updates stay the same, byte for byte. No I/O."""

from collections import deque
from collections.abc import Iterator

from gradsharding.documents.manifest import Manifest
from gradsharding.errors import ModelWarning
from gradsharding.formats.header import listed
from gradsharding.formats.names import client_of
from gradsharding.reason import WarningCode

_ROUNDS = 3
"""Two would not do: after the series has gone back, a round starts from the same model again."""


class RepeatedUpdates:
    """Compares the ETags of the latest successful rounds."""

    def __init__(self) -> None:
        self._latest: deque[set[tuple[str, str]]] = deque(maxlen=_ROUNDS)

    def add(self, manifest: Manifest, prefix: str) -> None:
        """Take the next successful round, whose updates are under ``prefix``."""
        members = set(manifest.members)
        used = [update for update in manifest.participants if update.key.startswith(prefix)]
        self._latest.append(
            {(client_of(key, prefix, members), etag) for key, etag, _ in used if etag}
        )

    def warnings(self) -> Iterator[ModelWarning]:
        """Yield the current warning. It names no round, so that it is not repeated."""
        if len(self._latest) == _ROUNDS and (repeated := set.intersection(*self._latest)):
            names = sorted(name for name, _ in repeated)
            yield ModelWarning(
                WarningCode.REPEATED_UPDATE,
                f"{listed(names)} sent the same bytes in {_ROUNDS} "
                "rounds in a row. Unless the training has converged, have each such site check "
                "that its trainer loads the round's model, and saves its own result",
                members=names,
            )
