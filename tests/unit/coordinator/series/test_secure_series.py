"""A secure series: its rounds keep their rosters and never run twice, and it stays secure."""

import hashlib
import json
from dataclasses import replace

import pytest
import safetensors.numpy
from crd.manifests import keyed
from fastjsonschema import JsonSchemaValueException
from support.access_world import AGGREGATING, POINTER, World
from support.access_world import series as plain_series
from support.api_server import condition
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.pointer_schema import check_pointer
from support.pointers import write_pointer
from support.round_kit import Clock, keys_under, make_round, manifest, run
from support.stepped_series import initial_tensors, model_key, update_key
from support.unpinned_series import begin_unpinned

from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.rounds.results import ended_manifest
from gradsharding._coordinator.series.history import round_spec
from gradsharding._coordinator.series.housekeeping.pending_writes import PendingWrites
from gradsharding._coordinator.series.housekeeping.retention import KeptModels, Pruner, UpdatePruner
from gradsharding._coordinator.series.pointer.desired import Announcement
from gradsharding._coordinator.series.ranking.best import BestTracker
from gradsharding._coordinator.series.session import SeriesBlocked
from gradsharding._coordinator.series.starts import start_round
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.secure.model_digest import model_digest
from gradsharding._shared.secure.phases import Phase, message_key, notice_key, published_key
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.api.series import parse_series
from gradsharding.api.spec import parse_round
from gradsharding.errors import ResourceError
from gradsharding.errors.reason import Reason
from gradsharding.kube.series.owned_rounds import members_due, owned_rounds, round_body


def document(count=4, secure=(), **changes):
    spec = {
        "rounds": 5,
        "members": keyed(count),
        "secureAggregation": {"id": "3f2a", **dict(secure)},
        "template": plain_series().template,
        "initialModel": {"key": model_key(0)},
        "pointer": {"bucket": "federation", "key": POINTER},
    }
    return manifest() | {"kind": "AggregationSeries", "spec": spec | changes}


def series(*arguments, **changes):
    return parse_series(document(*arguments, **changes))


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


def opened(world, spec):
    begin_unpinned(world.bucket, spec)
    session = world.session(spec)
    world.open(session)
    return session


def pointer(world):
    body = world.bucket.get(POINTER)
    check_pointer(json.loads(body))
    return Pointer.from_json(body, POINTER)


def fail(world, session, **options):
    """Let the current round pass its deadline without any site."""
    spec, clock = session.start_round(resume=True), Clock()
    started = clock.now - 10**6
    round_ = make_round(world.bucket, spec.name, clock, spec=spec, started=started, **options)
    run(round_, InlinePlatform(world.bucket.origin))
    return ended_manifest(world.bucket, spec.output.key).reason


def test_pointer_has_the_roster_and_the_quorum(world):
    opened(world, series())
    found = pointer(world)
    assert json.loads(found.to_json())["version"] == 4
    assert (found.roster, found.min_count, found.content) == (series().roster, 3, "Weights")
    assert (found.validation.has_base, found.validation.max_num_examples) == (True, None)


def test_largest_roster_leaves_room_for_the_validation_rules(world):
    members = [one | {"name": one["name"].ljust(63, "x"), "weight": 10**9} for one in keyed(100)]
    opened(world, series(members=members))
    assert pointer(world).validation is not None


@pytest.mark.parametrize("roster", [None, [], {}, {"id": "a", "members": [], "threshold": 0}])
def test_secure_pointer_without_a_valid_roster_is_rejected(world, roster):
    opened(world, series())
    body = json.dumps(json.loads(world.bucket.get(POINTER)) | {"roster": roster}).encode()
    with pytest.raises(ResourceError, match=r"here is not a series pointer.*roster"):
        Pointer.from_json(body, "here")


def test_digest_covers_the_roster_but_not_its_order():
    rosters = (series(), series(5), series(4, {"range": 1}), series(members=keyed(4, weight=2)))
    assert len({one.round(1, None).digest() for one in rosters}) == 4
    reordered = series(members=keyed(4)[::-1])
    assert reordered.round(1, None).digest() == series().round(1, None).digest()


def test_empty_section_does_not_turn_masking_off():
    with pytest.raises(ResourceError, match=r"spec\.secureAggregation has no value"):
        series(secureAggregation=None, members=[{"name": "north"}])


def test_error_does_not_repeat_what_was_pasted_as_a_public_key():
    with pytest.raises(ResourceError, match=r"spec\.members\[0\]\.publicKey") as caught:
        series(members=keyed(3, publicKey="MC4CAQAwBQYDK2Vw"))
    assert "MC4C" not in str(caught.value)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_edited_roster_applies_from_the_next_round(world, is_restarted):
    old, new = series(), series(5, {"range": 2})
    session = opened(world, old)
    if is_restarted:
        session = world.session(new)
    else:
        session.update(new)
    world.open(session)
    spec = session.start_round(resume=True)
    assert spec.digest() == old.round(1, None).digest()
    assert spec.members == new.round(1, None).members
    assert pointer(world).roster == old.roster
    session.publish(Announcement(AGGREGATING, 1))
    assert pointer(world).roster == old.roster
    fail(world, session)
    world.open(session)
    assert (pointer(world).round, pointer(world).roster) == (2, new.roster)
    assert round_spec(new, world.bucket, 1).secure.roster == old.roster


def test_recreated_cluster_round_keeps_its_roster_and_takes_only_names(world):
    opened(world, series())
    owner = document(5) | {"metadata": {"name": "test", "uid": "owner"}}
    session = world.session(series(5))
    session.observe()
    body = round_body(session.series, owner, 1, None, 1, session.start_round(resume=False))
    assert parse_round(body).secure.roster == series().roster
    assert members_due(owner, body) is None
    assert members_due(document(members=keyed(5, weight=7)), body) is None
    assert members_due(document(3), body) == [{"name": f"site-{i}"} for i in range(3)]


@pytest.mark.parametrize("policy", [None, "Stop", "Skip"])
def test_failed_round_stays_failed_in_the_next_run(world, policy):
    fail(world, opened(world, series(onRoundFailure=policy)))
    progress = world.session(series(5, onRoundFailure=policy)).observe()
    assert (progress.current, progress.skipped) == (2, (1,))


def test_round_that_exceeds_the_functions_limits_uses_up_no_number(world):
    tight = Tuning(max_plan_bytes=1)
    assert fail(world, opened(world, series()), tuning=tight) == Reason.TASK_TOO_LARGE
    progress = world.session(series()).observe()
    assert (progress.current, progress.skipped) == (1, ())


def test_missing_best_metric_names_the_option_that_shares_it():
    tracker = BestTracker(series(best={"metric": "loss", "mode": "Min"}))
    tracker.add(1, Manifest({}))
    (warning,) = tracker.warnings()
    assert (warning.code, "--share-metrics" in warning.message) == ("BestUnavailable", True)
    assert "share_metrics=True" in warning.message


def test_round_whose_result_was_deleted_does_not_run_again(world):
    session = opened(world, series())
    fail(world, session)
    world.open(session)
    world.bucket.delete(keys_under(world.bucket, f"{model_key(1)}.round/"))
    assert world.session(series()).observe().current == 2


def test_round_whose_base_was_deleted_does_not_resume_from_another(world):
    first = opened(world, series()).progress
    second = replace(first, current=2, last_successful_round=1, succeeded=1)
    start_round(series(), world.bucket, world.bucket, second, resume=True)
    assert world.session(series()).observe().skipped == (1, 2)
    world.bucket.put(model_key(1), b"a model that has lost only its manifest")
    assert world.session(series()).observe().current == 1


@pytest.mark.parametrize("has_pointer", [True, False])
@pytest.mark.parametrize("has_failed", [True, False])
@pytest.mark.parametrize(
    ("first", "second"),
    [(series(), plain_series()), (plain_series(), series()), (series(), series(4, {"id": "b"}))],
    ids=["off", "on", "other id"],
)
def test_masking_cannot_be_switched_between_runs(world, first, second, has_failed, has_pointer):
    session = opened(world, first)
    if has_failed:
        fail(world, session)
    if not has_pointer:
        world.bucket.delete([POINTER])
    with pytest.raises(SeriesBlocked, match=r"spec\.secureAggregation\.id") as caught:
        opened(world, second)
    assert caught.value.reason is (Reason.POINTER_TAKEN if has_pointer else Reason.OUTPUT_EXISTS)


def test_member_gets_its_own_phase_urls_without_a_write_when_the_round_closes(world):
    session = opened(world, series())
    invitation = world.invite("site-1", series())
    session.renew_access()  # admits the invitation
    urls = world.read(invitation).urls
    assert {world.key(one.put): one.round for one in urls.updates} == {
        message_key("1/updates/", phase, "site-1"): 1 if phase is Phase.UPDATE else None
        for phase in Phase
    } | {notice_key("1/updates/", "site-1"): None}
    published = [published_key("1/updates/", phase) for phase in Phase]
    assert {key for key in world.reads(invitation) if "updates" in key} == set(published[:4])
    session.publish(Announcement(AGGREGATING, 1))
    world.clock.now += 10
    session.renew_access()
    assert world.read(invitation).urls == urls


def test_member_added_during_a_round_gets_urls_from_the_next(world):
    session = opened(world, series())
    session.update(series(5))
    session.observe()
    invitation = world.invite("site-4", series(5))
    assert world.read(invitation).urls.updates == ()
    fail(world, session)
    world.open(session)
    assert len(world.read(invitation).urls.updates) == len(Phase) + 1  # and the notice


@pytest.mark.parametrize("kind", [Pruner, UpdatePruner])
def test_retention_deletes_the_messages_with_the_updates(world, kind):
    spec, bucket = series(), world.bucket
    opened(world, spec)
    for number in (1, 2):
        prefix = f"{number}/updates/"
        for key in (
            update_key(number, "site-0"),
            message_key(prefix, Phase.SHARES, "site-0"),
            notice_key(prefix, "site-1"),
            published_key(prefix, Phase.REVEAL),
            f"{prefix}notes.json",
        ):
            bucket.put(key, b"{}")
    pruner = kind(spec, bucket, bucket, bucket, PendingWrites(bucket))
    pruner.prune(1, KeptModels(), confirms_loss=lambda _number: True)
    left = [key for key in keys_under(bucket, "1/updates/") if "owner" not in key]
    assert left == ["1/updates/notes.json"]
    assert len(keys_under(bucket, "2/updates/")) == 5


def test_member_can_send_an_evaluation_beside_its_messages(world):
    spec = series(evaluation={})
    opened(world, spec)
    keys = {one.key for one in world.read(world.invite("site-1", spec)).urls.updates}
    assert pointer(world).evaluation == spec.evaluations_prefix(0)
    assert {key for key in keys if ".secure/" not in key} == {
        update_key(1, "site-1"),
        f"{spec.evaluations_prefix(0)}site-1.json",
    }


def test_series_status_names_the_phase_of_its_round():
    owner = document() | {"metadata": {"name": "test", "uid": "owner"}}
    body = round_body(series(), owner, 1, None, 1)
    body["metadata"] |= {"uid": "round", "creationTimestamp": "2026-11-01T00:00:00Z"}
    waiting = condition("Succeeded", "Unknown", "Collecting") | {"message": "Shares: site-2"}
    running = owned_rounds([body | {"status": {"conditions": [waiting]}}], "owner", 0.0)[1]
    assert running.message.endswith(waiting["message"])


def digest_of(config):
    """Return the digest of the world's initial model with this ``config.json``."""
    tensors = [("w", "F32", (128, 256)), ("b", "F32", (4,)), ("steps", "I64", (1,))]
    return model_digest({"config.json": hashlib.sha256(config).hexdigest()}, tensors)


def pinned(config=b"{}", **changes):
    return series(4, {"modelDigest": digest_of(config)}, **changes)


@pytest.mark.parametrize(("spec", "version", "other"), [(series(), 4, 5), (pinned(), 5, 4)])
def test_pointer_version_follows_the_roster_version(world, spec, version, other):
    opened(world, spec)
    assert pointer(world).roster == spec.roster
    stored = json.loads(world.bucket.get(POINTER))
    assert stored["version"] == version
    stored["version"] = other
    with pytest.raises(ResourceError, match="modelDigest"):
        Pointer.from_json(json.dumps(stored).encode(), "here")
    with pytest.raises(JsonSchemaValueException):
        check_pointer(stored)


@pytest.mark.parametrize("is_restarted", [False, True])
def test_edited_number_of_rounds_is_published_from_the_next_round(world, is_restarted):
    session = opened(world, pinned())
    if is_restarted:
        session = world.session(pinned(rounds=9))
    else:
        session.update(pinned(rounds=9))
    world.open(session)
    assert pointer(world).rounds == 5
    session.publish(Announcement(AGGREGATING, 1))
    assert pointer(world).rounds == 5
    fail(world, session)
    world.open(session)
    assert (pointer(world).round, pointer(world).rounds) == (2, 9)


def test_finished_series_publishes_its_real_number_of_rounds(world):
    session = opened(world, series())
    session.update(series(rounds=1))
    session.observe()
    session.publish(Announcement(SeriesState.FINISHED, 1))
    assert pointer(world).rounds == 1


def test_model_digest_can_be_added_to_a_running_series(world):
    session = opened(world, series())
    assert "ModelNotPinned" in [warning.code for warning in session.maintain().warnings]
    session.update(pinned())
    world.open(session)
    assert pointer(world).roster.version == 1
    fail(world, session)
    world.open(session)
    assert pointer(world).roster == pinned().roster
    assert "ModelNotPinned" not in [warning.code for warning in session.maintain().warnings]


def test_changed_config_blocks_the_next_round_and_names_its_digest(world):
    session = opened(world, pinned())
    world.bucket.put("0/config.json", b"{ }")
    fail(world, session)
    with pytest.raises(SeriesBlocked, match=digest_of(b"{ }")) as caught:
        world.open(session)
    assert caught.value.reason == Reason.INVALID_SPEC
    assert pointer(world).round == 1
    session.update(pinned(b"{ }"))
    world.open(session)
    assert (pointer(world).round, pointer(world).roster) == (2, pinned(b"{ }").roster)


def test_other_dtype_blocks_the_first_round(world):
    tensors = initial_tensors()
    tensors["b"] = tensors["b"].astype("f2")
    world.bucket.put(model_key(0), safetensors.numpy.save(tensors))
    with pytest.raises(SeriesBlocked, match="modelDigest"):
        opened(world, pinned())
    assert world.bucket.get(POINTER) is None


def test_pinned_config_files_are_never_left_out_of_the_pointer(world):
    for number in range(300):
        world.bucket.put(f"0/{number:0220}.json", b"{}")
    with pytest.raises(ResourceError, match="301 config files"):
        write_pointer(world.bucket, pinned(), SeriesState.COLLECTING, 1)


def test_new_series_must_pin_its_model(world):
    for spec in (series(suspend=True), series()):
        with pytest.raises(SeriesBlocked, match=f"modelDigest to {digest_of(b'{}')}"):
            world.open(world.session(spec))
        write_pointer(world.bucket, spec, AGGREGATING, 1, None)
    world.open(world.session(pinned()))
    assert pointer(world).roster == pinned().roster


@pytest.mark.parametrize("has_pointer", [True, False])
def test_continuation_needs_no_digest_if_it_keeps_the_id(world, has_pointer):
    opened(world, series())
    world.bucket.delete([POINTER])
    with pytest.raises(SeriesBlocked, match="must pin"):
        world.open(world.session(series(4, {"id": "other"}, firstRound=2)))
    if has_pointer:
        opened(world, series())
    world.open(world.session(series(firstRound=2)))
    assert (pointer(world).round, pointer(world).roster) == (2, series().roster)
