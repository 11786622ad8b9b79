"""A round names the object that its functions cannot read, and its advice ends the wait."""

import asyncio
import json
from dataclasses import replace
from math import inf

import pytest
from support.inline_platform import InlinePlatform
from support.memory_front import Front
from support.patch_kit import BASE, STATE, fill, patch_spec
from support.round_kit import (
    NO_PAUSES,
    PREFIX,
    Clock,
    assert_mean,
    make_round,
    run,
    spec,
    tensors,
    upload,
    upload_checkpoint,
)

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.platforms.reducer_errors import reported_failure
from gradsharding._coordinator.rounds.rules.unreadable_input import (
    failed_input_in,
    with_advice,
    with_input_named,
)
from gradsharding._coordinator.rounds.state.step import Calls
from gradsharding._shared.store.wire.error_mapping import unreachable_error
from gradsharding.errors.reason import Reason
from gradsharding_reducer.entrypoints.incoming import error_document
from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.invocation.failures import StoreFailure
from gradsharding_reducer.network.s3_client import RetryPolicy
from gradsharding_reducer.reduce import reduce

LAST_UPDATE = f"{PREFIX}2.safetensors"
GOOD_UPDATES = [(tensors(seed), 10) for seed in range(2)]


class Functions(InlinePlatform):
    async def _reduce(self, task):
        policy = RetryPolicy(tries=1)
        try:
            return await asyncio.to_thread(reduce, task, self._allowed, Cancellation(), policy)
        except StoreFailure as failure:
            raise self._report(failure) from None

    def _report(self, failure):
        # Earlier coordinators, and those that use Lambda, have only the text.
        assert failed_input_in(str(failure)) == failure.failed_input
        return self._error(json.dumps(error_document(failure)), str(failure))

    def _error(self, document, message):
        return reported_failure(document, message, "")


class RewordedFunctions(Functions):
    def _error(self, document, _message):
        return reported_failure(document, "other words", "")


class OlderFunctions(Functions):
    def _error(self, _document, message):
        return reported_failure(json.dumps({"error": message, "cause": "store"}), message, "")


@pytest.fixture
def damage(monkeypatch):
    """Make the store answer the functions with an error for a key, for as long as it exists."""
    get = Front._get

    def damage(key, status=500, error="InternalError"):
        def get_or_fail(front, content, claims):
            if claims["key"] == key and content.stored(key, claims["version"]):
                return {"status": status, "error": error}
            return get(front, content, claims)

        monkeypatch.setattr(Front, "_get", get_or_fail)

    return damage


def upload_updates(bucket):
    for number in range(3):
        upload(bucket, f"{number}.safetensors", tensors(number))


def run_in_series(bucket, wanted, repair, functions=Functions):
    """Call ``repair`` with the message once the round waits. Return that and the result."""
    clock = Clock()
    round_ = make_round(bucket, clock=clock, wait=False, awaits_store=True, spec=wanted)
    driver = RoundDriver(round_, functions(bucket.origin), pauses=NO_PAUSES)
    blockers = []

    async def drive():
        for _ in range(100):
            step, _ = await driver.step()
            if step.finished:
                await driver.stop()
                assert step.blocker is None
                return step.finished
            if step.blocker and not step.missing:
                if not blockers:
                    repair(step.blocker.message)
                blockers.append(step.blocker)
                clock.now += step.delay
            else:
                await driver.wait(step.delay)
        raise AssertionError("the round does not end")

    finished = asyncio.run(drive())
    ((reason, message),) = set(blockers)
    assert reason is Reason.STORE_UNREACHABLE
    return message, finished


@pytest.mark.parametrize("functions", [Functions, RewordedFunctions, OlderFunctions])
def test_deleting_the_named_update_frees_the_round(bucket, damage, functions):
    upload_updates(bucket)
    damage(LAST_UPDATE)
    message, finished = run_in_series(
        bucket, spec(), lambda _: bucket.delete([LAST_UPDATE]), functions
    )
    assert f"the update {LAST_UPDATE!r}" in message
    assert "delete it, and the round goes on" in message
    assert finished.succeeded
    assert_mean(bucket, GOOD_UPDATES)


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        ({"updates_minCount": 3}, Reason.QUORUM_NOT_MET),
        ({"aggregation_invalidUpdatePolicy": "Fail"}, Reason.INVALID_UPDATE),
    ],
)
def test_advice_warns_if_deleting_fails_the_round(bucket, damage, changes, reason):
    upload_updates(bucket)
    damage(LAST_UPDATE)
    wanted = spec(**changes)
    message, finished = run_in_series(bucket, wanted, lambda _: bucket.delete([LAST_UPDATE]))
    assert "fails the round" in message
    assert finished.reason is reason


def test_versioned_update_is_freed_by_deleting_the_named_version(store, bucket, damage):
    store.versioned = True
    upload_updates(bucket)
    damage(LAST_UPDATE)
    version = bucket.stat(LAST_UPDATE).version_id

    def delete_version(_message):
        bucket.delete([LAST_UPDATE])
        del store.buckets[bucket.name].versions[LAST_UPDATE, version]

    message, _ = run_in_series(bucket, spec(), delete_version)
    assert f"delete its version {version!r}" in message
    assert_mean(bucket, GOOD_UPDATES)


def test_update_of_several_files_is_freed_by_deleting_all(bucket, damage):
    for number, (values, examples) in enumerate(GOOD_UPDATES):
        upload(bucket, f"{number}.safetensors", values, examples)
    index = upload_checkpoint(bucket, "west", tensors(2))
    files = [info.key for info in bucket.list(f"{PREFIX}west/")]
    damage(files[0])
    message, _ = run_in_series(bucket, spec(), lambda _: bucket.delete(files))
    assert repr(index) in message
    assert "all of its files" in message
    assert_mean(bucket, GOOD_UPDATES)


def test_base_model_must_be_repaired(bucket, damage):
    fill(bucket)
    damage(BASE)
    message, finished = run_in_series(bucket, patch_spec(), lambda _: damage("nothing"))
    assert f"the base model {BASE!r}" in message
    assert "Do not delete it" in message
    assert finished.succeeded


def test_optimizer_state_must_be_repaired(bucket, damage):
    fill(bucket)
    first = patch_spec("FedAdam", None, {"serverLearningRate": 0.05})
    assert run(make_round(bucket, wait=False, spec=first), Functions(bucket.origin)).succeeded
    *_, key = first.state_keys(STATE).values()
    aggregation = {"serverLearningRate": 0.05, "state": {"prefix": STATE}}
    second = patch_spec("FedAdam", None, aggregation, output_statePrefix="state/2/")
    second = replace(second, output=replace(second.output, key="models/2.safetensors"))
    damage(key)
    message, finished = run_in_series(bucket, second, lambda _: damage("nothing"))
    assert f"the optimizer state {key!r}" in message
    assert "Do not delete it" in message
    assert finished.succeeded


@pytest.mark.parametrize(
    ("response", "reason"),
    [
        ((500, "InternalError"), Reason.FUNCTION_FAILED),
        ((403, "AccessDenied"), Reason.STORE_DENIED),
    ],
)
def test_failure_of_a_single_round_names_the_update(bucket, damage, response, reason):
    upload_updates(bucket)
    damage(LAST_UPDATE, *response)
    finished = run(make_round(bucket, wait=False), Functions(bucket.origin))
    assert finished.reason is reason
    assert repr(LAST_UPDATE) in finished.message


def collect_despite(store, bucket, causes, repair, **options):
    """Fail the coordinator's reads of some keys until they are reported. Return the messages."""
    messages = []
    retries = iter(range(20))

    def fail(operation, key):
        if operation in ("read", "read_first") and key in causes:
            raise unreachable_error(
                bucket.origin, bucket.name, f"read {key!r}", causes[key], key=key
            )

    def watch(step, _calls):
        if step.blocker:
            messages.append(step.blocker.message)
            (key,) = (key for key in causes if repr(key) in step.blocker.message)
            del causes[key]
            repair(key)

    async def sleep(_seconds):
        if next(retries, None) is None:
            causes.clear()

    store.before = fail
    round_ = make_round(bucket, wait=False, **options)
    platform = Functions(bucket.origin)
    assert run(round_, platform, sleep=sleep, watch=watch, outage_seconds=inf).succeeded
    return messages


def test_each_update_with_an_unreadable_header_is_named(store, bucket):
    upload_updates(bucket)
    upload(bucket, "3.safetensors", tensors(3))
    causes = {LAST_UPDATE: "InternalError", f"{PREFIX}3.safetensors": "HTTP 500"}
    messages = collect_despite(store, bucket, causes, lambda key: bucket.delete([key]))
    assert ["delete it, and" in message for message in messages] == [True, True]
    assert_mean(bucket, GOOD_UPDATES)


def test_base_model_with_an_unreadable_header_must_be_repaired(store, bucket):
    fill(bucket)
    causes = {BASE: "InternalError"}
    (message,) = collect_despite(store, bucket, causes, lambda _: None, spec=patch_spec())
    assert "Do not delete it" in message


def test_lost_connection_is_not_blamed_on_an_update(store, bucket):
    upload_updates(bucket)
    assert collect_despite(store, bucket, {LAST_UPDATE: "connection reset"}, lambda _: None) == []


@pytest.fixture
def explain(bucket):
    upload_updates(bucket)
    round_ = make_round(bucket, wait=False)
    steps = (round_.reconcile(Calls()) for _ in range(5))
    plan = next(step.plan for step in steps if step.plan)

    def explain(message):
        failed = failed_input_in(message)
        return with_advice(with_input_named(message, failed, plan), failed, round_.context, plan)

    return explain


def test_message_of_release_0_8_0_is_understood(explain):
    sent = "reading source 2: the request failed after 10 attempts; last error: 500 InternalError"
    message = explain(f"StoreFailure: {sent} (HTTP 500)")
    assert repr(LAST_UPDATE) in message
    assert "delete it" in message


@pytest.mark.parametrize(
    "sent",
    [
        "reading source 0: the request failed after 3 attempts; last error: Connection refused",
        "reading source 0: the store's certificate is not trusted (expired): renew it (HTTP 500)",
        "writing part: the request failed after 10 attempts; last error: 500 InternalError",
    ],
)
def test_failure_that_no_update_can_cause_suggests_no_deletion(explain, sent):
    assert "delete" not in explain(sent)


@pytest.mark.parametrize("sent", [None, 2, {}, {"source": -1, "may_be_damaged": True}])
def test_malformed_input_of_an_error_document_is_ignored(sent):
    assert reported_failure(json.dumps({"input": sent}), "failed", "").failed_input is None
