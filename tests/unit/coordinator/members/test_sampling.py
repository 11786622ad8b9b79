"""The draw, its record, and what a sampled round costs."""

from collections import Counter

import pytest
from support.access_world import HOUR, POINTER, World, series
from support.memory_store import MemoryStore
from support.stepped_series import model_key

from gradsharding._coordinator.series.access import MemberServices
from gradsharding._coordinator.series.records import read_record
from gradsharding._coordinator.series.spec_warnings import spec_warnings
from gradsharding._site.joining.calls import score_model, train_round
from gradsharding._site.joining.events import TransferStarted
from gradsharding._site.joining.functions import FunctionTrainer
from gradsharding._site.joining.options import JoinOptions
from gradsharding._site.joining.site_round import Outcome
from gradsharding._site.joining.workspace import Workspace
from gradsharding._tools.reports.reader import SeriesReader
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.members import MAX_SAMPLE, Sampling
from gradsharding.api.spec import parse_round
from gradsharding.client import Federation
from gradsharding.kube.series.owned_rounds import members_due, round_body

NAMES = tuple("abcdef")


@pytest.fixture
def world():
    with MemoryStore() as store:
        yield World(store)


def sampled(names=NAMES, count=2, seed=0, **changes):
    return series(names, sampling={"count": count, "seed": seed}, onRoundFailure="Skip", **changes)


def observing(world, spec):
    session = world.session(spec)
    session.read_pointer()
    session.observe()
    return session


def test_draw_is_even_and_ignores_the_order_of_the_list():
    sampling = Sampling(2)
    turns = Counter(name for number in range(900) for name in sampling.draw(NAMES, number))
    assert all(250 < turns[name] < 350 for name in NAMES)
    assert sampling.draw(reversed(NAMES), 1) == sampling.draw(NAMES, 1)


def test_retries_stop_adding_names_at_the_limit():
    names = [f"site-{index}" for index in range(300)]
    first = Sampling(200).draw(names, 1)
    assert Sampling(200).extend(first, names, 1, 400) == Sampling(MAX_SAMPLE).draw(names, 1)


def test_sampling_changes_no_digest():
    assert sampled().round(2, 1).digest() == series(NAMES).round(2, 1).digest()


@pytest.mark.parametrize("moment", ["stat", "put_new"])
@pytest.mark.parametrize("winning", [sampled(count=3, seed=1), series(NAMES)], ids=["seed", "all"])
def test_runner_that_loses_the_write_adopts_the_stored_sample(world, moment, winning):
    loser = observing(world, sampled())
    winner = observing(world, winning)
    won = []

    def overtake(operation, key):
        if (operation, key) == (moment, f"{model_key(1)}.series.json"):
            world.record()
            won.append(winner.start_round(resume=True))

    world.store.before = overtake
    spec = loser.start_round(resume=True)
    assert spec.members == won[0].members
    assert read_record(world.bucket, model_key(1)).spec(sampled(), 1).sample == won[0].sample


def test_round_object_follows_edits_within_its_recorded_sample(world):
    first, second = sorted(observing(world, sampled()).start_round(resume=False).sample)
    edited = sampled(count=4, seed=1)
    start = observing(world, edited).start_round(resume=False)
    owner = {"apiVersion": "v", "kind": "k", "metadata": {"name": "n", "uid": "u"}}
    body = round_body(edited, owner, 1, None, 1, start)
    assert parse_round(body).sample == start.sample
    rows = {name: {"name": name} for name in (*NAMES, "new")}
    assert members_due({"spec": {"members": list(rows.values())}}, body) is None
    rows[first]["role"] = "Evaluator"
    assert members_due({"spec": {"members": list(rows.values())}}, body) == [{"name": second}]


@pytest.mark.parametrize("edited", [sampled(count=4, seed=1), series(NAMES)], ids=["seed", "all"])
def test_report_of_an_open_round_has_its_recorded_sample(world, edited):
    session = world.session(sampled())
    world.open(session)
    runtime = Runtime(open_buckets=lambda *_: (world.bucket, world.bucket))
    (current,) = SeriesReader(edited, runtime).read().rounds
    assert set(current.members) == set(current.clients) == set(session.pointer.stored.sample)


def test_waiting_site_says_so_once(world, tmp_path):
    session = world.session(sampled())
    world.open(session)
    name = min(set(NAMES) - set(session.pointer.stored.sample))
    messages = []
    invitation = world.invite(name, sampled())
    assert world.read(invitation).urls.updates == ()
    with Federation(urls=invitation, state_dir=tmp_path) as federation:
        for _ in range(2):
            with pytest.raises(TimeoutError, match="not sampled"):
                federation.wait(timeout_seconds=0, tell=messages.append)
    assert messages.count(f"{name} is not sampled for round 1") == 1


@pytest.mark.parametrize(("call", "result"), [(train_round, Outcome.MISSED), (score_model, None)])
def test_call_that_loses_its_model_does_not_wait_for_the_next_turn(world, tmp_path, call, result):
    session = world.session(sampled())
    world.open(session)
    name = min(set(session.pointer.stored.sample) - set(Sampling(2).draw(NAMES, 2)))

    def move_on(event):
        if isinstance(event, TransferStarted):
            world.commit(session, has_update=False)
            world.open(session)
            world.bucket.delete([model_key(0)])

    options = JoinOptions(FunctionTrainer(lambda weights, _site: (weights, 1), name))
    with Federation(urls=world.invite(name, sampled()), state_dir=tmp_path) as federation:
        assert call(federation, options, Workspace(tmp_path / name, "s"), move_on) is result
        assert federation.poll().rests(name)


def test_sampling_with_compression_does_not_warn():
    assert spec_warnings(sampled(count=2, compression="Int8")) == ()


@pytest.mark.parametrize("size", [100, pytest.param(1000, marks=pytest.mark.soak)])
def test_round_touches_only_the_documents_of_two_samples(world, size):
    spec = sampled([f"site-{index}" for index in range(size)], count=10)
    access = MemberServices(spec, *[world.bucket] * 3, world.clock)
    for name in spec.trainer_names:
        access.invite(name, HOUR, replaces=False)
    session = observing(world, spec)
    world.clock.now += 1
    world.open(session)
    session.renew_access()
    leaving = session.pointer.stored.sample

    requests = world.record()
    world.commit(session, has_update=False)
    world.open(session)
    session.renew_access()
    assert session.pointer.stored.round == 2
    prefix = f"{POINTER}.access/site-"
    touched = [(kind, key.split("/")[1]) for kind, key in requests if key.startswith(prefix)]
    expected = [("put_over", name) for name in {*leaving, *session.pointer.stored.sample}]
    assert sorted(touched) == sorted(expected)
    assert requests.count(("list", f"{POINTER}.access/")) == 1
    assert len(requests) <= 72
