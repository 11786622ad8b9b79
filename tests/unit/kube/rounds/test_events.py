"""The Events that changes of a round's status cause."""

from itertools import pairwise
from types import SimpleNamespace

from gradsharding._coordinator.rounds.collection.collection_status import waiting_step
from gradsharding._coordinator.rounds.reading.collected import Rejection
from gradsharding._coordinator.rounds.state.step import Counts, RoundPhase
from gradsharding.errors.reason import Reason
from gradsharding.kube.rounds.events import AttemptReporter
from gradsharding.kube.rounds.status import RoundObservation, project
from gradsharding.kube.runtime.driver_factory import RoundIdentity

ROUND = RoundIdentity("ns", "round", "uid", created=0.0, owner={}, has_pointer=False)


def status(seen):
    return project({}, seen, {}, 1, 0.0)


def collecting(*rejected):
    rows = [Rejection(key, "etag", "is damaged") for key in rejected]
    collected = SimpleNamespace(
        found=len(rows),
        accepted=[],
        faulty=rows,
        notices=[],
        disagreement=None,
        ignored={},
        convertible=(),
        attendance=None,
    )
    step = waiting_step(SimpleNamespace(max_count=9), collected, [], 0.0, 1.0)
    return status(RoundObservation(step.phase, step.counts, step.message, rejection=step.rejection))


def reducing(blocker=None, retried=0, excluded=0):
    counts = Counts(3, 3, 0, excluded=excluded, participants=3 - excluded, shards=2)
    return status(
        RoundObservation(RoundPhase.REDUCING, counts, "", 1, retried=retried, blocker=blocker)
    )


def attempt(outcome, detail=""):
    return SimpleNamespace(
        shard=1, revision=1, outcome=outcome, detail=detail, started=0, finished=1
    )


def reasons(reporter, *statuses):
    pairs = pairwise(statuses)
    return [event[1] for old, new in pairs for event in reporter.events("uid", old, new)]


def test_recurring_rejections_cause_one_event():
    bad = collecting("a.safetensors")
    history = ({}, collecting(), bad, collecting(), bad, collecting("a.npz", "b.npz"))
    assert reasons(AttemptReporter(), *history) == ["UpdatesRejected"]


def test_split_upload_in_progress_causes_no_event():
    uploading = collecting("a/model-00001-of-00002.safetensors")
    assert uploading["updates"]["rejected"] == 1
    assert reasons(AttemptReporter(), {}, uploading) == []


def test_exclusion_names_update():
    ((kind, reason, message),) = AttemptReporter().events(
        "uid", reducing(), reducing(excluded=1), "'a.npz': contains NaN"
    )
    assert (kind, reason) == ("Warning", "UpdatesRejected")
    assert "'a.npz': contains NaN" in message


def test_out_of_memory_is_reported_once_across_restart():
    first, second, found = AttemptReporter(), AttemptReporter(), []
    for retried, reporter in enumerate((first, first, second)):
        reporter.report(ROUND, [attempt("OutOfMemory")])
        found += reasons(reporter, reducing(retried=retried), reducing(retried=retried + 1))
    assert found == ["OutOfMemory"]


def test_each_lost_node_is_named_once_even_after_other_retries():
    reporter = AttemptReporter()
    retried = reducing(retried=1)
    for node in ("node a", "node b"):
        reporter.report(ROUND, [attempt("NodeLost", "node a"), attempt("NodeLost", node)])
        [(kind, reason, message)] = reporter.events("uid", retried, retried)
        assert (kind, reason) == ("Warning", "NodeLost")
        assert node in message


def test_blocked_round_reports_cause_instead_of_retries():
    reporter = AttemptReporter()
    reporter.report(ROUND, [attempt("Throttled")])
    blocked = reducing((Reason.STORE_DENIED, "\x1b[2J" + "x" * 5000))
    ((kind, reason, message),) = reporter.events("uid", reducing(), blocked)
    assert (kind, reason, len(message)) == ("Warning", "StoreDenied", 1000)
    assert message.isprintable()
