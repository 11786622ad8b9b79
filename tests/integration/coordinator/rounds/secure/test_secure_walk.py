"""Whoever drops out and wherever the coordinator dies: the survivors' mean, or a clean failure."""

import random
from collections import Counter
from contextlib import suppress

import pytest
from support.memory_store import MemoryStore
from support.round_kit import OUTPUT, PREFIX, Clock, keys_under
from support.secure_kit import make_roster
from support.secure_rounds import PHASES, Coordinator, Killed, Mortal, Sites, secure_spec
from support.sweeps import sampled, soak

from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.secure.phases import Phase, published_key
from gradsharding._shared.secure.transcript import Transcript
from gradsharding.errors.reason import Reason


def check_end(sites, finished):
    """Assert the result that the published objects imply. Return the phase that failed, if any."""
    bucket, roster = sites.bucket, sites.roster
    transcript = Transcript(roster, 1)
    while transcript.phase and (body := bucket.get(published_key(PREFIX, transcript.phase))):
        transcript.add(body)
    manifest, left = Manifest(finished.document), keys_under(bucket, OUTPUT)
    assert bucket.list_uploads(OUTPUT) == []
    absent = [name for names in manifest.secure.absent.values() for name in names]
    assert len(absent) == len(set(absent))
    if finished.succeeded:
        assert transcript.phase is None
        assert [one.etag for one in manifest.participants] == list(transcript.survivors.values())
        assert set(roster.names) - set(absent) == set(transcript.took_part(Phase.REVEAL))
        assert left == [OUTPUT, OUTPUT + ".manifest.json"]
        sites.assert_mean_of(list(transcript.survivors))
    else:
        assert finished.reason is Reason.QUORUM_NOT_MET
        assert transcript.phase in manifest.secure.absent
        assert len(roster.names) - len(absent) < roster.threshold
        assert all(name in finished.message for name in absent)
        assert [key.rpartition("/")[2] for key in left] == ["outcome.json"]
    return transcript.phase


def walk(store, seed):
    """Run one round with two coordinators that die, and sites that drop out or are late."""
    chance, clock = random.Random(seed), Clock()
    bucket = store.bucket("federation")
    names = [f"site-{i}" for i in range(chance.randint(3, 7))]
    threshold = chance.randint(max(3, len(names) // 2 + 1), max(3, len(names) - 1))
    roster = make_roster(names, threshold, weights={n: chance.randint(1, 50) for n in names})
    leaving = chance.sample(names, chance.randint(0, len(names) - threshold + 1))
    phases = [PHASES[seed % 5], *chance.choices(PHASES, k=len(names))]
    sites = Sites(bucket, roster, dropouts=dict(zip(leaving, phases, strict=False)))
    spec, is_prompt = secure_spec(roster, function_shards=chance.randint(1, 3)), seed % 3 > 0

    def start():
        # The operator counts from the round's creation, and the CLI from its own start.
        started = chance.choice([Clock().now, clock.now])
        return Coordinator(Mortal(bucket, chance.randrange(240)), spec, clock, started=started)

    coordinators = [start(), start()]
    sites.act()
    for _ in range(500):
        turn = chance.randrange(2)
        try:
            step = coordinators[turn].poll()
        except Killed:
            coordinators[turn] = start()
            continue
        if step.finished:
            break
        # A prompt site writes before any deadline. Others may write after their phase has closed.
        if not sites.act(names if is_prompt else [n for n in names if chance.random() < 0.7]):
            clock.now = max(clock.now, step.until)
    failed = check_end(sites, step.finished)
    assert Coordinator(bucket, spec, clock).poll().finished.document == step.finished.document
    if is_prompt:
        assert (failed is None) == (len(names) - len(leaving) >= threshold)
        stayed = [n for n in names if sites.dropouts.get(n) not in PHASES[:3]]
        if failed is None:
            sites.assert_mean_of(stayed)
    return failed, set(Manifest(step.finished.document).secure.absent)


@pytest.mark.parametrize("seeds", [range(25), soak(range(25, 225))], ids=len)
def test_a_random_walk_ends_with_the_survivors_mean_or_a_clean_failure(seeds):
    ends, dropped = Counter(), set()
    for seed in seeds:
        with MemoryStore(min_part=4096) as store:
            try:
                failed, phases = walk(store, seed)
            except Exception as error:
                error.add_note(f"seed {seed}")
                raise
        ends[failed] += 1
        dropped |= set() if failed else phases
    assert dropped == set(Phase)
    assert len(ends) > 3


def run_killed(point, dropouts):
    """Run a round whose first coordinator dies at a point. Return the requests that it made."""
    roster, clock = make_roster(4), Clock()
    with MemoryStore(min_part=4096) as store:
        bucket, spec = store.bucket("federation"), secure_spec(roster, function_shards=1)
        sites, mortal = Sites(bucket, roster, dropouts=dropouts), Mortal(bucket, point)
        with suppress(Killed):
            Coordinator(mortal, spec, clock).run(sites)
        second = Coordinator(bucket, spec, clock, rerun=True)
        second.round.prepare_rerun()
        failed = check_end(sites, second.run(sites).finished)
        assert failed is (Phase.CONFIRM if len(dropouts) > 1 else None)
    return mortal.requests


@sampled(41)
@pytest.mark.parametrize("more", [{}, {"site-02": Phase.CONFIRM}], ids=["succeeds", "fails"])
def test_a_coordinator_that_dies_at_any_request_changes_no_result(stride, more):
    dropouts = {"site-01": Phase.UPDATE} | more
    requests = run_killed(None, dropouts)
    decisions = {2 * n + 1 for n, (name, _) in enumerate(requests) if name == "put_new"}
    assert len(decisions) >= 5
    for point in sorted(decisions.union(range(0, 2 * len(requests), stride))):
        run_killed(point, dropouts)
