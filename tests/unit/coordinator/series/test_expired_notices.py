"""Retention keeps only the status notices that explain an absence."""

import pytest
from support.access_world import World, series
from support.memory_store import MemoryStore
from support.stepped_series import update_key

from gradsharding._shared.documents.status_notice import SiteState, status_key

PREFIX = "1/updates/"
NOTICES = {"north": SiteState.UPLOADING.body, "south": SiteState.KILLED.body, "west": b"junk"}


@pytest.mark.parametrize("retention", [{"rounds": 2}, {"updates": 2}], ids=["rounds", "updates"])
@pytest.mark.parametrize("change", ["none", "members removed", "update deleted"])
def test_junk_and_the_notice_of_a_site_that_delivered_are_deleted(retention, change):
    with MemoryStore(min_part=4096) as store:
        world = World(store)
        session = world.session(series(NOTICES))
        for _ in range(4):
            world.open(session)
            world.commit(session)
        for name, body in NOTICES.items():
            world.bucket.put(status_key(PREFIX, name), body)
        world.bucket.put(status_key(PREFIX, "no-member"), b"someone's file")
        if change == "update deleted":
            world.bucket.delete([update_key(1, "north")])
        members = ["south"] if change == "members removed" else NOTICES

        session = world.session(series(members, retention=retention))
        world.open(session)
        session.maintain()

        kept = [info.key for info in world.bucket.list(PREFIX)]
    assert kept == [status_key(PREFIX, "no-member"), status_key(PREFIX, "south")]
