"""Run the embedded store of this interpreter's GradsSharding, and write its address and keys."""

from __future__ import annotations

import json
import signal
from pathlib import Path

from gradsharding.store.embedded import EmbeddedStore

if __name__ == "__main__":
    with EmbeddedStore.start(Path("store")) as store:
        draft = Path("store.draft")
        draft.write_text(json.dumps([store.endpoint, store.access_key, store.secret_key]))
        draft.replace("store.json")
        signal.pause()
