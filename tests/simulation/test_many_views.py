"""The members' views are written alongside their access documents, so no site waits longer."""

import json

import pytest
import safetensors.numpy
from simulation.determinism import observed_maps
from support.access_world import World, series
from support.memory_store import MemoryStore
from support.stepped_series import initial_tensors, model_key, update_key

from gradsharding.api.pointer import Pointer


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


def test_views_of_a_thousand_members_cost_at_most_one_round_trip(world):
    names = [f"site-{number}" for number in range(1000)]
    spec = series(names)
    session = world.session(spec)
    world.open(session)
    world.bucket.put(
        update_key(1, names[0]), safetensors.numpy.save(initial_tensors(), {"num_examples": "1"})
    )
    world.commit(session, has_update=False)
    key = f"{model_key(1)}.manifest.json"
    document = json.loads(world.bucket.get(key))
    document["participants"] = [{"key": update_key(1, name), "etag": name} for name in names]
    world.bucket.put(key, json.dumps(document).encode())
    world.open(session)
    keeper = world.keeper(names)
    for name in names:
        keeper.invite(name, None, 3600, False)
    pointer = Pointer.from_json(world.bucket.get("latest.json"), "test")

    depth = Depth()
    world.store.before = depth.record
    with observed_maps(depth.overlapping):
        keeper.announce(pointer)
    assert len(depth.of_views) == 1000
    assert max(depth.of_views) <= max(depth.of_documents) == depth.count


class Depth:
    """Counts round trips in a row, as if each map had its threads."""

    def __init__(self):
        self.count = 0
        self.of_views = []
        self.of_documents = []

    def record(self, operation, key):
        self.count += 1
        if operation.startswith("put"):
            (self.of_views if key.endswith(".view") else self.of_documents).append(self.count)

    def overlapping(self, work, at_once):
        free_at = [self.count] * at_once

        def counted(item):
            thread = free_at.index(min(free_at))
            self.count = free_at[thread]
            result = work(item)
            free_at[thread] = self.count
            self.count = max(free_at)
            return result

        return counted
