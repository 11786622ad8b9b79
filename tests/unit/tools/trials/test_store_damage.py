"""Only data that was lost before this run counts as damage."""

import time
from types import SimpleNamespace

import pytest
from support.memory_store import MemoryStore

from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.job import BUCKET
from gradsharding._tools.trials.server_store import DamageCheck
from gradsharding.errors import StoreUnreachable

NOT_FOUND = "http://127.0.0.1:12243/4,334dd3441f?readDeleted=true: 404 Not Found: not found"


def test_only_missing_data_of_an_earlier_run_is_damage(tmp_path):
    folder = TrialFolder(tmp_path)
    folder.store.mkdir()

    def check_after(key, cause):
        with folder.store_log.open("a") as log:
            log.write(f"failed to stream {BUCKET}/{key} from volume servers: {cause}\n")
        damage.check()

    with MemoryStore() as memory:
        store = SimpleNamespace(bucket=memory.bucket, started_at=0)
        damage = DamageCheck(folder, store)
        memory.bucket(BUCKET).put("pointer", b"{}")
        check_after("pointer", NOT_FOUND)  # this run has replaced it

        store.started_at = time.time() + 60
        check_after("deleted", NOT_FOUND)
        check_after("pointer", "context canceled")
        with pytest.raises(StoreUnreachable, match="'pointer'"):
            check_after("pointer", NOT_FOUND)
