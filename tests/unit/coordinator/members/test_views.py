"""What a site's URLs reveal of a round: the model, its own outcome and totals."""

import hashlib
import json
from functools import partial

import pytest
import safetensors.numpy
from support.access_world import World, series
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.role_models import BASE, NOISE, aggregate, changes, model
from support.round_kit import OUTPUT, PREFIX, Clock, make_round, run, tensors, upload
from support.stepped_series import initial_tensors, model_key, update_key

from gradsharding._coordinator.members.grants import RECENT_ROUNDS
from gradsharding._coordinator.rounds.state.output import read_output
from gradsharding._coordinator.rounds.views import (
    ANYONE,
    MAX_READERS_BYTES,
    add_readers,
    readers_of,
    view_key,
)
from gradsharding._shared.documents.manifest import Manifest
from gradsharding.api.pointer import Pointer
from gradsharding.errors import ResourceError, StoreRefused, StoreUnreachable

NAMES = ("north", "south", "outcome", "absent")
SPEC = series(NAMES, rounds=20)
UPDATE = safetensors.numpy.save(initial_tensors(99), {"num_examples": "31337"})


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


def close_round(world, session):
    """Aggregate north and south, reject a third, and open the next round."""
    number = session.progress.current
    world.bucket.put(update_key(number, "south"), UPDATE)
    world.bucket.put(update_key(number, "outcome"), b"not a model")
    world.commit(session)
    world.open(session)


def opened(world, spec=SPEC):
    session = world.session(spec)
    world.open(session)
    return session


def readable(world, invitation):
    reads = world.read(invitation).urls.reads
    return {read.key: world.bucket.get(world.key(read.url)) for read in reads}


def view_of(world, invitation, number=1):
    return Manifest.from_json(readable(world, invitation)[f"{model_key(number)}.manifest.json"])


@pytest.mark.parametrize("is_invited_later", [False, True])
def test_member_reads_nothing_of_the_other_updates(world, is_invited_later):
    session = opened(world)
    if is_invited_later:
        close_round(world, session)
    invitations = {name: world.invite(name, SPEC) for name in NAMES}
    if not is_invited_later:
        close_round(world, session)

    whole = Manifest.from_json(world.bucket.get(f"{model_key(1)}.manifest.json"))
    south = hashlib.md5(world.bucket.get(update_key(1, "south"))).hexdigest()
    assert south in [update.etag for update in whole.participants]
    for name, invitation in invitations.items():
        seen = b"".join(readable(world, invitation).values())
        assert (south.encode() in seen) == (name == "south")
        assert (b"south" in seen) == (name == "south")
        assert b"31337" not in seen
        view = view_of(world, invitation)
        assert (view.parts, view.output, view.config) == (whole.parts, whole.output, whole.config)
        assert view.update_count == 3
        own = update_key(1, name)
        for listed in ("participants", "left_out"):
            rows = [row for row in getattr(view, listed) if row.etag]
            assert rows == [row for row in getattr(whole, listed) if row.key == own]


@pytest.mark.parametrize(("is_in_series", "names"), [(False, [ANYONE, "west"]), (True, [])])
def test_without_readers_only_a_single_round_writes_views(world, is_in_series, names):
    aggregate_sites(world.bucket, keeps_result=is_in_series)
    views = [info.key for info in world.bucket.list(OUTPUT + ".views/")]
    assert views == [view_key(OUTPUT, name) for name in names]


def aggregate_sites(bucket, **options):
    """Run a round that uses two updates, and rejects that of west."""
    for number, name in enumerate(("north", "south")):
        upload(bucket, f"{name}.safetensors", tensors(number), 1)
    bucket.put(f"{PREFIX}west.safetensors", b"not a model")
    clock = Clock()
    round_ = make_round(bucket, "uid", clock, started=clock.now - 3600, **options)
    return run(round_, InlinePlatform(bucket.origin))


def test_shared_view_reveals_no_update(world):
    aggregate_sites(world.bucket)
    body = world.bucket.get(view_key(OUTPUT, ANYONE))
    for name in ("north", "south", "west"):
        assert name.encode() not in body
        assert world.bucket.etag(f"{PREFIX}{name}.safetensors").strip('"').encode() not in body


def test_round_needs_no_permission_for_views_that_nobody_asked_for(world):
    def deny(operation, key):
        if operation == "put" and ".views/" in key:
            raise StoreRefused("access is denied", "AccessDenied")

    world.store.before = deny
    assert aggregate_sites(world.bucket).succeeded


def test_shared_view_is_written_after_a_crash_beside_the_manifest(world):
    def fail(operation, key):
        if key == view_key(OUTPUT, ANYONE):
            raise RuntimeError("crash")

    world.store.before = fail
    with pytest.raises(RuntimeError):
        aggregate_sites(world.bucket)
    assert world.bucket.stat(f"{OUTPUT}.manifest.json") is not None
    world.record()
    run(make_round(world.bucket, "uid", Clock()), InlinePlatform(world.bucket.origin))
    shared = Manifest.from_json(world.bucket.get(view_key(OUTPUT, ANYONE)))
    assert shared.output_etag == world.bucket.etag(OUTPUT)


@pytest.mark.parametrize("is_base_open", [False, True])
def test_url_file_for_the_next_round_keeps_the_outcome_in_its_base(world, is_base_open):
    add_readers(world.bucket, OUTPUT, None if is_base_open else PREFIX, ["west"])
    aggregate_sites(world.bucket)
    add_readers(world.bucket, OUTPUT, None, ["west", "new"])
    views = [Manifest.from_json(world.bucket.get(view_key(OUTPUT, n))) for n in ("west", "new")]
    assert [[row.status for row in view.left_out] for view in views] == [["rejected"], []]


def test_list_of_readers_is_limited(world):
    sites = [f"{number:0100}" for number in range(MAX_READERS_BYTES // 100)]
    with pytest.raises(ResourceError, match="2 MiB"):
        add_readers(world.bucket, OUTPUT, PREFIX, sites)
    world.bucket.put(f"{OUTPUT}.views/readers", json.dumps({"sites": sites}).encode())
    assert readers_of(world.bucket, OUTPUT) == []


def test_retention_deletes_the_views_of_a_pruned_model(world):
    spec = series(NAMES, retention={"rounds": 2})
    session = opened(world, spec)
    world.invite("north", spec)
    for _ in range(3):
        close_round(world, session)
    session.maintain()
    has_views = [any(world.bucket.list(f"{model_key(number)}.views/")) for number in (1, 2, 3)]
    assert has_views == [False, True, True]


@pytest.mark.parametrize(("staleness", "has_views"), [(1, False), (2, True)])
def test_views_outlast_their_model_only_if_late_updates_need_them(world, staleness, has_views):
    spec = series(NAMES, retention={"rounds": 2}, lateUpdates={"maxStaleness": staleness})
    session = opened(world, spec)
    for number in range(1, 5):
        world.commit(session)
        world.bucket.put(view_key(model_key(number), "north"), b"{}")
        world.open(session)
    session.maintain()
    assert world.bucket.stat(model_key(1)) is None
    assert any(world.bucket.list(f"{model_key(1)}.views/")) == has_views


def test_restarted_runner_writes_only_missing_views(world):
    session = opened(world)
    invitation = world.invite("north", SPEC)
    close_round(world, session)
    close_round(world, session)
    world.bucket.delete([view_key(model_key(1), "north")])
    requests = world.record()
    world.keeper(NAMES).renew(Pointer.from_json(world.bucket.get("latest.json"), "test"))
    assert [key for op, key in requests if op == "put"] == [view_key(model_key(1), "north")]
    assert view_of(world, invitation).participants[0].key == update_key(1, "north")


def test_pointer_waits_for_the_views(world):
    def fail(operation, key):
        if key.endswith("north.view"):
            raise StoreUnreachable("connection reset")

    session = opened(world)
    invitation = world.invite("north", SPEC)
    world.store.before = fail
    with pytest.raises(StoreUnreachable):
        close_round(world, session)
    assert json.loads(world.bucket.get("latest.json"))["round"] == 1
    world.record()
    world.open(session)
    assert view_of(world, invitation).participants[0].key == update_key(1, "north")


def test_own_views_of_old_rounds_are_deleted(world):
    session = opened(world)
    world.invite("north", SPEC)
    for _ in range(RECENT_ROUNDS + 1):
        world.commit(session)
        world.open(session)
    world.clock.now += 60
    session.renew_access()
    stored = [bool(world.bucket.stat(view_key(model_key(number), "north"))) for number in (1, 2)]
    assert stored == [False, True]


@pytest.mark.parametrize("is_issued_later", [False, True])
def test_url_files_get_views_whether_or_not_their_sites_upload(world, is_issued_later):
    bucket = world.bucket
    for number, name in enumerate(("north", "south", "west")):
        upload(bucket, f"{name}.safetensors", tensors(number), 1)

    def issue():
        for name in ("north", "absent"):
            add_readers(bucket, OUTPUT, PREFIX, [name])

    if not is_issued_later:
        issue()
    clock = Clock()
    run(make_round(bucket, "uid", clock, started=clock.now - 3600), InlinePlatform(bucket.origin))
    if is_issued_later:
        issue()

    assert readers_of(bucket, OUTPUT) == ["absent", "north"]
    for name, count in (("north", 1), ("absent", 0)):
        body = bucket.get(view_key(OUTPUT, name))
        view = Manifest.from_json(body)
        assert b"south" not in body
        assert len([update for update in view.participants if update.etag]) == count
        assert view.output_etag == bucket.etag(OUTPUT)


@pytest.mark.parametrize("noise", [NOISE, {}], ids=["noise", "none"])
def test_with_noise_the_plans_digest_cannot_be_computed_from_the_updates(noise):
    """Someone who guesses all updates, and even the store's upload IDs, repeats the round."""

    def digest():
        with MemoryStore(min_part=4096) as store:
            bucket = store.bucket("federation")
            bucket.create_upload = partial(create_known_upload, bucket)
            upload(bucket, BASE, model(0), prefix="")
            for seed in range(1, 8):
                upload(bucket, f"{seed}.safetensors", model(seed))
            aggregate(bucket, InlinePlatform(store.origin), **changes(**noise))
            return read_output(bucket, OUTPUT).plan

    assert (digest() != digest()) == bool(noise)


def create_known_upload(bucket, key):
    uploads = bucket.store.content(bucket.name).uploads
    uploads["known"] = uploads.pop(type(bucket).create_upload(bucket, key))
    return "known"
