"""Update counts agree across status, outcome, manifest and report."""

import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.round_kit import OUTPUT, PREFIX, make_round, run, spec, tensors, upload

from gradsharding._coordinator.execution.dispatcher import Calls
from gradsharding._coordinator.platforms.base import FunctionFailed
from gradsharding._coordinator.rounds.report import report
from gradsharding._coordinator.rounds.rules.manifest import no_participation
from gradsharding._coordinator.rounds.state.step import Counts, Finished, Intent, RoundPhase
from gradsharding.errors import StoreUnreachable
from gradsharding.kube.rounds.status import RoundObservation, project

ROWS = ("participants", "surplus", "excluded", "rejected")


def participation(document):
    return {name: [row["key"] for row in document[name]] for name in ROWS}


def project_end(finished, old=None):
    return project(
        old or {},
        RoundObservation(RoundPhase.ENDING, finished=finished),
        {"output": {"bucket": "b", "key": "k"}},
        1,
        1e9,
    )


def assert_adds_up(finished, found):
    """Outcome or manifest, report and status agree, and every update is counted once."""
    rows = participation(finished.document)
    keys = [key for name in ROWS for key in rows[name]]
    assert sorted(keys) == sorted(set(keys)), rows
    assert len(keys) == found, rows
    reported = report(finished, "b", "k", 0.0)["updates"]
    taking, surplus = len(rows["participants"]), len(rows["surplus"])
    assert reported["found"] == reported["accepted"] + len(reported["rejected"]) == found
    assert reported["accepted"] == reported["participants"] + surplus + len(reported["excluded"])
    assert reported["participants"] == taking
    assert [row["key"] for row in reported["surplus"]] == rows["surplus"]
    shown = project_end(finished)["updates"]
    lengths = {name: len(reported[name]) for name in ("rejected", "excluded")}
    assert (
        shown == {name: reported[name] for name in ("found", "accepted", "participants")} | lengths
    )


def assert_counts_add_up(counts: Counts):
    if counts.found is not None:
        assert counts.found == counts.accepted + counts.rejected
    if counts.participants is not None:
        assert counts.accepted >= counts.participants + counts.excluded


def poison(values):
    values["layer.bias"][3] = np.nan
    return values


def fill(bucket, kinds):
    for i, kind in enumerate(kinds):
        name, values = f"{i}.safetensors", tensors(i, elements=200)
        if kind == "garbage":
            bucket.put(PREFIX + name, b"no header")
        elif kind == "other shape":
            upload(bucket, name, {"alone": np.ones(3, np.float32)})
        else:
            upload(bucket, name, poison(values) if kind == "nan" else values)


@pytest.mark.parametrize("policy", ["Exclude", "Fail"])
def test_counts_when_one_of_three_required_updates_has_nan(bucket, platform, policy):
    fill(bucket, ["good", "nan", "good"])
    wanted = spec(updates_minCount=3, aggregation_invalidUpdatePolicy=policy)
    finished = run(make_round(bucket, wait=False, spec=wanted), platform)
    assert finished.reason == ("QuorumNotMet" if policy == "Exclude" else "InvalidUpdate")
    assert project_end(finished)["updates"] == {
        "found": 3, "accepted": 3, "participants": 2, "excluded": 1, "rejected": 0,
    }  # fmt: skip
    assert_adds_up(finished, 3)


def test_failed_outcome_names_stored_plan(bucket, platform):
    fill(bucket, ["good", "nan", "good"])
    round_ = make_round(bucket, wait=False, spec=spec(aggregation_invalidUpdatePolicy="Fail"))
    stored = []
    put_plan = round_.context.round_store.put_plan
    round_.context.round_store.put_plan = lambda plan: (stored.append(plan.digest), put_plan(plan))
    finished = run(round_, platform)
    assert [finished.document["plan"]["sha256"]] == stored


def test_counts_when_deleted_between_exclusion_and_next_plan(bucket, platform):
    """An update dropped by revision 1 is excluded although revision 2 was never planned."""
    fill(bucket, ["good", "nan", "good"])
    intents = [Intent.RUN]
    round_ = make_round(bucket, wait=False)
    put_new = round_.context.output.put_new

    def deciding(key, body):
        if key.endswith("1/outcome.json"):
            intents[0] = Intent.DELETE
        return put_new(key, body)

    round_.context.output.put_new = deciding
    documents = []
    decide = round_.context.round_store.decide
    round_.context.round_store.decide = lambda decision, who: (
        documents.append(who),
        decide(decision, who),
    )
    run(round_, platform, intent=lambda: intents[0])
    assert [len(documents[-1][name]) for name in ROWS] == [2, 0, 1, 0]


def test_counts_when_ended_during_collection(bucket):
    fill(bucket, ["good", "good", "garbage"])
    round_ = make_round(
        bucket, spec=spec(updates_minCount=3, updates_maxCount=5, activeDeadlineSeconds=10)
    )
    assert round_.reconcile(Calls()).counts == Counts(3, 2, 1, ignored=0)
    round_.context.clock.now += 11
    finished = run(round_, InlinePlatform(bucket.origin))
    assert finished.reason == "DeadlineExceeded"
    assert_adds_up(finished, 3)


def test_failure_without_store_keeps_previous_counts():
    known = {"found": 3, "accepted": 2, "rejected": 1, "excluded": 0, "participants": 2}
    finished = Finished(
        False, "DeadlineExceeded", "the store is away", no_participation("uid", "digest")
    )
    assert project_end(finished, {"updates": known})["updates"] == known
    assert project_end(finished)["updates"]["found"] == 0


KINDS = st.lists(
    st.sampled_from(["good", "good", "good", "nan", "garbage", "other shape"]), max_size=6
)


@settings(max_examples=60)
@given(
    kinds=KINDS,
    least=st.integers(1, 5),
    most=st.none() | st.integers(1, 5),
    policy=st.sampled_from(["Exclude", "Fail"]),
    fault=st.sampled_from(
        ["none", "removed", "overwritten", "function", "foreign output", "deleted", "deadline"]
    ),
    flaky=st.integers(1, 40),
)
def test_every_outcome_adds_up(kinds, least, most, policy, fault, flaky):
    with MemoryStore(min_part=4096) as store:
        bucket = store.bucket("federation")
        fill(bucket, kinds)
        intents = [Intent.RUN]
        limits = {"activeDeadlineSeconds": 100} if fault == "deadline" else {}
        wanted = spec(
            updates_minCount=least,
            **({"updates_maxCount": max(least, most)} if most else {}),
            aggregation_invalidUpdatePolicy=policy,
            **limits,
        )
        round_ = make_round(bucket, wait=False, spec=wanted)
        victim = next(
            (f"{PREFIX}{i}.safetensors" for i, kind in enumerate(kinds) if kind == "good"), None
        )

        def script(task, number):
            if number > 1:
                return
            if fault == "removed":
                bucket.delete([victim])
            elif fault == "overwritten":
                upload(bucket, victim.removeprefix(PREFIX), tensors(99, elements=200))
            elif fault == "foreign output":
                bucket.put(OUTPUT, b"theirs")
            elif fault == "deleted":
                intents[0] = Intent.DELETE
            elif fault == "deadline":
                round_.context.clock.now += 101
            elif fault == "function":
                intents.append(True)

        class Platform(InlinePlatform):
            async def invoke(self, task, attempt):
                result = await super().invoke(task, attempt)
                if len(intents) > 1:
                    raise FunctionFailed("exit status 1")
                return result

        def watch(step, calls):
            assert_counts_add_up(step.counts)

        operations = 0

        def before(op, key):
            nonlocal operations
            # An outage during the first reconciliation would end the run immediately.
            if operations or key.endswith("plan.json"):
                operations += not op.startswith("http")
                if operations == 3 + flaky and not op.startswith("http"):
                    raise StoreUnreachable("away for a moment")

        store.before = before
        platform = Platform(bucket.origin, script)
        finished = run(round_, platform, sleep=at_once, watch=watch, intent=lambda: intents[0])
        assert_adds_up(finished, len(kinds))


async def at_once(_seconds):
    """Skip the delay after a store outage."""
