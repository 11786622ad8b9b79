"""Run the embedded store of this interpreter's GradsSharding, and write its address and keys."""

import inspect
import json
import signal
from functools import partial
from pathlib import Path

try:
    from gradsharding._shared.store.embedded import EmbeddedStore
except ModuleNotFoundError:  # --revision names 0.11.0 or an earlier release
    from gradsharding.store.embedded import EmbeddedStore

if __name__ == "__main__":
    # Sync writes as `gradsharding store` does, unless --revision names a release that could not.
    can_sync = "durable" in inspect.signature(EmbeddedStore.start).parameters
    start = partial(EmbeddedStore.start, durable=True) if can_sync else EmbeddedStore.start
    with start(Path("store")) as store:
        draft = Path("store.draft")
        draft.write_text(json.dumps([store.endpoint, store.access_key, store.secret_key]))
        draft.replace("store.json")
        signal.pause()
