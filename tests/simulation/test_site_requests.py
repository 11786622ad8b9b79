"""From the pointer's change until it holds the next model, a site waits for four round trips."""

import json
from itertools import groupby

import pytest
from simulation.features import members
from simulation.ledger import POINTER
from simulation.sites import Site

from gradsharding._site.federation.access.renewal import MAX_INTERVAL

STAGES = {
    ".access/": "access document",
    POINTER: "pointer",
    ".manifest.json": "manifest",
    ".view": "manifest",
    "/updates/": "own update",
    "/model.safetensors": "model",  # or its patch
}
INVITED = ["pointer", "access document", "manifest", "model"]
WITH_CREDENTIALS = ["pointer", "manifest", "own update", "model"]
COMPRESSED = {"compression": "Int8"}
LATE = {"lateUpdates": {"maxStaleness": 1}}


class CountingSite(Site):
    """Records the keys that it has requested when it holds each round's model."""

    def __init__(self, world, name):
        super().__init__(world, name)
        self.requested = {}
        self._keys = []
        self._before = world.store.before
        world.store.before = self._record

    def _record(self, operation, key):
        if self._world.scheduler.process is self.process:
            self._keys = [key] if key == POINTER else [*self._keys, key]
        self._before(operation, key)

    def _download(self):
        file = self.folder / "counted.safetensors"
        done = self._federation.download(file, piece_bytes=64, tell=lambda _message: None)
        assert done.bytes > 64
        self.requested[self._federation.assignment.round] = self._keys
        self._keys = []
        return super()._download()


def stage_of(key):
    return next(stage for part, stage in STAGES.items() if part in key)


def round_trips(keys):
    """A model's ranges are requested at once, and so are the possible keys of an update."""
    trips = []
    for stage, requests in groupby(map(stage_of, keys)):
        trips += [stage] if stage in ("model", "own update") else requests
    return trips


@pytest.mark.parametrize(
    ("features", "expected"),
    [
        pytest.param({"members": members("ab")}, INVITED, id="invited"),
        pytest.param({"members": members("ab"), **COMPRESSED}, INVITED, id="invited-compressed"),
        pytest.param({"members": members("ab"), **LATE}, INVITED, id="invited-late"),
        pytest.param({}, WITH_CREDENTIALS, id="credentials"),
        pytest.param(COMPRESSED, WITH_CREDENTIALS, id="credentials-compressed"),
    ],
)
def test_site_holds_the_next_model_after_four_round_trips(start, features, expected):
    world = start(rounds=4, **features)
    world.stop_sites()
    site = world.sites["a"] = CountingSite(world, "a")
    world.start_sites()
    world.run_until(lambda: 3 in site.requested)
    for number in (2, 3):
        assert round_trips(site.requested[number]) == expected


def test_short_rounds_do_not_prevent_the_renewal_of_an_invitation(start):
    world = start(members=members("ab"), rounds=100)
    world.reach(2)
    file = world.sites["a"].invitation
    expires = json.loads(file.read_text())["expires"]
    world.scheduler.run(MAX_INTERVAL + 10)
    assert world.pointer.round > 4
    assert json.loads(file.read_text())["expires"] > expires
