"""Scheduling of reconciliations and status writes, on a simulated clock."""

import asyncio
from types import SimpleNamespace

import kopf
import pytest
from support.passing_time import PassingTime

from gradsharding._coordinator.rounds.state.step import Counts, RoundPhase
from gradsharding.kube.handlers import NextPass, run_round
from gradsharding.kube.rounds.events import AttemptReporter
from gradsharding.kube.rounds.reconciler import Reconciliation
from gradsharding.kube.rounds.status import RoundObservation
from gradsharding.kube.rounds.write_guard import UNTOUCHED, WriteDeferred, WriteGuard
from gradsharding.kube.runtime.timing import OperatorTiming

TIMING = OperatorTiming(wait=2.0, write_retry=0.5, counters=5.0)


class Kopf:
    """Call a round's daemon repeatedly and apply its patches, as Kopf does.

    ``passes(now)`` returns a reconciliation, which takes ``took`` seconds. ``refuses(now)`` makes a
    patch conflict. Invocations finish at the times in ``ends``.
    """

    def __init__(self, passes, until, refuses=lambda now: False, ends=(), took=0.01):
        self.time = PassingTime(until)
        self._passes, self._refuses, self._ends = passes, refuses, ends
        self._took = took
        self.identity = SimpleNamespace(uid="uid-1", namespace="ns", name="round")
        self.passed, self.written, self.sent = [], [], 0
        self.memo = kopf.Memo(
            operator=SimpleNamespace(
                stopping=False,
                released=set(),
                timing=TIMING,
                reporter=AttemptReporter(),
                reconciler=lambda body: self,
                guards={"uid-1": WriteGuard({"metadata": {"uid": "uid-1"}})},
                clock=lambda: 1_800_000_000.0 + self.time.now,
                monotonic=self.time.monotonic,
            )
        )
        self.body = {
            "metadata": {"uid": "uid-1", "generation": 1, "resourceVersion": "0"},
            "spec": {},
        }

    # The RoundReconciler interface

    @property
    def has_finished_calls(self):
        return any(self.passed[-1] < end <= self.time.now for end in self._ends)

    def mark_alive(self):
        """Do nothing; liveness is not tested here."""

    async def check_exists(self, body):
        """Do nothing; the round is never deleted here."""

    async def wait(self, seconds):
        ends = [end - self.time.now for end in self._ends if end > self.time.now]
        await self.time.sleep(min([seconds, *ends]))

    async def step(self, body, old):
        self.passed.append(self.time.now)
        self.time.now += self._took
        return self._passes(self.time.now)

    # Kopf's behavior

    async def loop(self):
        patch = kopf.Patch()
        while True:
            with pytest.raises(NextPass) as again:
                await run_round(body=self.body, patch=patch, memo=self.memo)
            if patch.fns:
                self.sent += 1
                self.body["metadata"]["resourceVersion"] = str(self.sent)
                if not self._refuses(self.time.now):
                    for change in patch.fns:
                        change(self.body)
                    self.written.append(self.time.now)
                    patch.fns.clear()
            await self.time.sleep(again.value.delay)

    def run(self):
        self.time.run(self.loop())
        return self


def collecting(found, delay):
    return Reconciliation(
        RoundObservation(RoundPhase.COLLECTING, Counts(found, found, 0), f"{found} of 900"), delay
    )


def test_counters_are_written_every_five_seconds():
    world = Kopf(lambda now: collecting(int(now * 10), 1.0), until=120.0).run()
    assert len(world.passed) == pytest.approx(119, abs=2)
    gaps = [after - before for before, after in zip(world.written, world.written[1:], strict=False)]
    assert min(gaps) >= 5.0
    assert max(gaps) < 6.1
    assert len(world.written) == 24, "every fifth pass"


def test_nothing_is_written_while_nothing_changes():
    world = Kopf(lambda now: collecting(3, 1.0), until=3600.0).run()
    assert len(world.passed) > 3500
    assert len(world.written) == 1


def test_a_transition_is_written_at_once():
    def passes(now):
        if now < 61.0:
            return collecting(int(now * 10), 1.0)
        return Reconciliation(
            RoundObservation(RoundPhase.REDUCING, Counts(9, 9, 0), revision=1), 5.0
        )

    world = Kopf(passes, until=90.0).run()
    first = next(at for at in world.passed if at >= 61.0 - 0.01)
    assert any(first <= at < first + 0.1 for at in world.written)


@pytest.mark.parametrize(("delay", "every"), [(0.5, 0.5), (5.0, 5.0), (30.0, 30.0)])
def test_reconciliation_follows_requested_delay(delay, every):
    world = Kopf(lambda now: collecting(3, delay), until=600.0, took=0.0).run()
    gaps = [after - before for before, after in zip(world.passed, world.passed[1:], strict=False)]
    assert gaps == [pytest.approx(every)] * len(gaps)
    assert len(gaps) >= 600.0 / every - 2


def test_finished_invocation_triggers_reconciliation():
    world = Kopf(lambda now: collecting(3, 30.0), until=50.0, ends=[4.5, 17.25], took=0.0).run()
    assert world.passed == [0.0, 4.5, 17.25, 47.25]


def test_new_generation_triggers_reconciliation():
    """Suspending or resuming a round changes its generation."""
    world = Kopf(lambda now: collecting(3, 30.0), until=20.0)

    async def scenario():
        with pytest.raises(NextPass):
            await run_round(body=world.body, patch=kopf.Patch(), memo=world.memo)
        world.body["metadata"]["generation"] = 2
        with pytest.raises(NextPass):
            await run_round(body=world.body, patch=kopf.Patch(), memo=world.memo)

    asyncio.run(scenario())
    assert len(world.passed) == 2
    assert world.time.slept == []


async def call_daemon(world):
    """Return the patch and the delay of one call."""
    patch = kopf.Patch()
    with pytest.raises(NextPass) as again:
        await run_round(body=world.body, patch=patch, memo=world.memo)
    return patch, again.value.delay


def test_round_counts_as_writing_only_while_kopf_has_a_patch():
    world = Kopf(lambda now: collecting(3, 1.0), until=20.0)

    async def scenario():
        await call_daemon(world)
        assert world.writer is asyncio.current_task()
        await call_daemon(world)  # the status is unchanged
        assert world.writer is None

    asyncio.run(scenario())


def test_deferred_write_only_removes_the_annotation():
    def passes(now):
        raise WriteDeferred

    world = Kopf(passes, until=20.0)
    patch, delay = asyncio.run(call_daemon(world))
    assert dict(patch) == {"metadata": {"annotations": {UNTOUCHED: None}}}
    assert patch.fns == []
    assert delay == 0.0
    assert world.writer is not None


def test_terminal_status_of_other_operator_is_preserved():
    ended = {"conditions": [{"type": "Succeeded", "status": "True"}]}

    def passes(now):
        if now > 5.0:
            world.body["status"] = ended
        return collecting(int(now * 10), 1.0)

    world = Kopf(passes, until=30.0)
    world.run()
    assert world.body["status"] == ended
    assert max(world.written) < 5.0


def test_conflicting_write_is_retried_twice_a_second():
    world = Kopf(lambda now: collecting(3, 30.0), until=20.0, refuses=lambda now: now < 10.0).run()
    assert world.sent == pytest.approx(20, abs=2)
    assert len(world.written) == 1
    assert 10.0 <= world.written[0] <= 10.6
