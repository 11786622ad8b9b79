"""A round reads its output and its listing at once, while a rival ends it between the two.

The rival runs first, and each state of the bucket is recorded. Our requests then meet chosen states.
The simulation cannot test this, because it always lists first.
"""

import copy
import itertools
import threading

import numpy as np
import pytest
from support.inline_platform import InlinePlatform
from support.round_kit import (
    AT_ONCE,
    keys_under,
    make_round,
    run,
    spec,
    tensors,
    upload,
)
from support.split_rounds import asked, fill
from support.sweeps import soak
from support.waves import PATIENCE

from gradsharding._coordinator.rounds.rules.cleanup import resume_cleanup
from gradsharding._coordinator.rounds.state.step import Calls, Intent

KRUM = {"method": "Krum", "weighting": "Uniform", "byzantine": 1}
MOMENTUM = {"method": "FedAvgM", "base": {"key": "base.safetensors"}}
SPECS = {
    "mean": spec(),
    "revised": spec(),
    "measured": spec(aggregation=KRUM, updates_minCount=5, updates_maxCount=5),
    "state": spec(aggregation=MOMENTUM, output_statePrefix="state/"),
    "split": asked(),
}


def upload_inputs(bucket, kind):
    if kind == "split":
        fill(bucket)
        return
    upload(bucket, "base.safetensors", tensors(9), prefix="")
    for number in range(5):
        values = tensors(number)
        if kind == "revised" and number == 1:
            values["layer.weight"][100, 3] = np.nan
        upload(bucket, f"{number}.safetensors", values)


class Rivalry:
    """The recorded round of a rival. ``states`` has the bucket's content after each change."""

    def __init__(self, bucket, kind):
        self.bucket = bucket
        self.store = bucket.store
        self.spec = SPECS[kind]
        self.keys = self.new_round().context.keys
        upload_inputs(bucket, kind)
        self.states = [self.content()]
        self.store.after = self._record
        assert self.finish(self.new_round()).reason == "Succeeded"
        self._remove_hooks()

    def new_round(self, **options):
        return make_round(self.bucket, spec=self.spec, wait=False, **options)

    def finish(self, round_, intent=Intent.RUN):
        platform = InlinePlatform(self.bucket.origin)
        return run(round_, platform, pauses=AT_ONCE, intent=lambda: intent)

    def content(self):
        content = self.store.content(self.bucket.name)
        return type(content)(dict(content.objects), {}, copy.deepcopy(content.uploads))

    def restore(self, state):
        with self.store.lock:
            self.store.buckets[self.bucket.name] = state
            self.store.buckets[self.bucket.name] = self.content()

    def _record(self, op, keys):
        with self.store.lock:
            if op == "delete":  # S3 deletes the keys of a batch one by one
                for key in reversed(keys.split(",")):
                    state = copy.copy(self.states[-1])
                    state.objects = {k: one for k, one in state.objects.items() if k != key}
                    self.states.append(state)
            elif (state := self.content()).objects != self.states[-1].objects:
                self.states.append(state)

    def _remove_hooks(self):
        self.store.before = self.store.after = lambda _op, _key: None

    def first_with(self, key):
        return next(at for at, state in enumerate(self.states) if key in state.objects)

    def round_that_knows_the_plan(self, **options):
        round_ = self.new_round(**options)
        self.restore(self.states[self.first_with(self.keys.plan(1))])
        assert round_.reconcile(Calls()).missing
        return round_

    def reconcile(
        self, round_, earlier, later, *, lists_first=False, listed=None, intent=Intent.RUN
    ):
        """Let one read meet ``earlier``, and all further requests ``later``.

        ``listed`` replaces the state that a listing after the read of the output meets.
        """
        listing = {("list", self.keys.folder)}
        output = {("stat", self.keys.output)}
        if self.keys.output in earlier.objects:
            output |= {("read", self.keys.output), ("get", self.keys.manifest)}
        first, second = (listing, output) if lists_first else (output, listing)
        has_moved_on = threading.Event()

        def before(op, key):
            if (op, key) in second:
                assert has_moved_on.wait(PATIENCE)

        def after(op, key):
            with self.store.lock:
                if (op, key) in first:
                    first.remove((op, key))
                    if not first:
                        self.restore(listed or later)
                        has_moved_on.set()
                elif listed and (op, key) in second:
                    second.clear()
                    self.restore(later)

        self.restore(earlier)
        self.store.before = before
        self.store.after = after
        step = round_.reconcile(Calls(), intent)
        self._remove_hooks()
        return step

    def assert_result_is_intact(self):
        """Assert that the bucket has the rival's outputs, and no working object or upload."""
        found = self.content()
        assert self._etags(found) == self._etags(self.states[-1])
        assert self.keys.manifest in found.objects
        assert not found.uploads

    @staticmethod
    def _etags(state):
        """Leave out the documents that name the invocations."""
        return {
            key: stored.etag
            for key, stored in state.objects.items()
            if not key.endswith((".manifest.json", ".view"))
        }


def paged(first, second, cut):
    """Return what a listing finds if the bucket changes before the page that starts at ``cut``."""
    state = copy.copy(second)
    state.objects = {key: one for key, one in first.objects.items() if key < cut}
    state.objects |= {key: one for key, one in second.objects.items() if key >= cut}
    return state


@pytest.mark.parametrize("kind", SPECS)
@pytest.mark.parametrize("intent", [Intent.RUN, soak(Intent.DELETE)])
def test_thinned_listing_ends_the_round_at_once(bucket, kind, intent):
    rivalry = Rivalry(bucket, kind)
    states = rivalry.states
    completed = rivalry.first_with(rivalry.keys.output)
    committed = rivalry.first_with(rivalry.keys.manifest)
    for read, listed in itertools.product(
        states[completed - 1 : completed + 1], states[committed:]
    ):
        rounds = [rivalry.round_that_knows_the_plan()]
        has_outcome = any(key.endswith("/outcome.json") for key in listed.objects)
        if has_outcome or rivalry.keys.output in read.objects:
            rounds.append(rivalry.new_round())
        for round_ in rounds:
            step = rivalry.reconcile(round_, read, listed, intent=intent)
            assert step.finished is not None
            assert step.finished.reason == "Succeeded"
            assert keys_under(bucket, rivalry.keys.folder) == []


@pytest.mark.parametrize("intent", [Intent.RUN, Intent.DELETE])
@pytest.mark.parametrize("leaves_cleanup", [False, True])
def test_new_process_that_finds_nothing_keeps_the_rivals_result(bucket, intent, leaves_cleanup):
    rivalry = Rivalry(bucket, "state")
    round_ = rivalry.new_round(leaves_cleanup=leaves_cleanup)
    step = rivalry.reconcile(round_, rivalry.states[0], rivalry.states[-1], intent=intent)
    assert step.finished is None  # it has stored a plan or a failure
    assert rivalry.finish(round_, intent).reason == "Succeeded"
    if leaves_cleanup:
        resume_cleanup(bucket, rivalry.keys.output)
    rivalry.assert_result_is_intact()


@pytest.mark.parametrize("kind", ["mean", *map(soak, list(SPECS)[1:])])
def test_cleanup_between_two_pages_keeps_the_rivals_result(bucket, kind):
    rivalry = Rivalry(bucket, kind)
    final = rivalry.states[-1]
    for state in rivalry.states[: rivalry.first_with(rivalry.keys.output)]:
        for cut in [key for key in state.objects if key.startswith(rivalry.keys.folder)]:
            round_ = rivalry.round_that_knows_the_plan()
            step = rivalry.reconcile(round_, state, final, listed=paged(state, final, cut))
            assert (step.finished or rivalry.finish(round_)).reason == "Succeeded"
            rivalry.assert_result_is_intact()


@pytest.mark.soak
@pytest.mark.parametrize("kind", SPECS)
@pytest.mark.parametrize("lists_first", [False, True])
def test_any_two_states_lead_to_the_rivals_result(bucket, kind, lists_first):
    rivalry = Rivalry(bucket, kind)
    states = rivalry.states
    # From here on, the rival has written the last plan and its headers, so we write the same bits.
    revision = 2 if kind in ("revised", "measured") else 1
    start = rivalry.first_with(rivalry.keys.record(revision, shard=0, first_part=1))
    for earlier, later in itertools.combinations(range(len(states)), 2):
        if later < start:
            continue
        for round_ in (rivalry.new_round(), rivalry.round_that_knows_the_plan()):
            step = rivalry.reconcile(
                round_, states[earlier], states[later], lists_first=lists_first
            )
            assert (step.finished or rivalry.finish(round_)).reason == "Succeeded"
            rivalry.assert_result_is_intact()


def test_header_written_after_the_rivals_cleanup_is_removed(bucket, platform):
    upload_inputs(bucket, "state")
    ours, rival = (make_round(bucket, spec=SPECS["state"], wait=False) for _ in range(2))
    ours.reconcile(Calls())  # it stores the plan
    assert run(rival, platform).reason == "Succeeded"
    assert ours.reconcile(Calls()).finished.reason == "Succeeded"
    assert keys_under(bucket, ours.context.keys.folder) == []
