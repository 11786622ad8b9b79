"""An upload that began without server 4 is stuck once server 3 is down. An outage costs no part."""

import asyncio
from contextlib import suppress
from datetime import timedelta

import numpy as np
import pytest
from support import patch_kit
from support.distributed_minio import KEYS, PATIENCE_SECONDS
from support.e2e.waiting import wait_for
from support.round_kit import NO_PAUSES, OUTPUT

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.platforms.local.platform import LocalPlatform
from gradsharding._coordinator.rounds.options import RoundOptions
from gradsharding._coordinator.rounds.reconcile import Round
from gradsharding._coordinator.rounds.state.step import Calls
from gradsharding._coordinator.rounds.wait_policy import WaitPolicy
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding._shared.store.stuck_uploads import is_stuck
from gradsharding._tools.setup.issuing import Issuer, UrlRequest
from gradsharding._tools.verification.verify import verify
from gradsharding.client import RetryPolicy, Store, UrlAccess, upload
from gradsharding.errors import StoreUnreachable

MIB = 1 << 20
UPDATE = {"w": np.arange(40 * MIB // 4, dtype=np.int32)}
QUICK = RetryPolicy(tries=3, max_pause=1.0)
"""MinIO's Retry-After would otherwise make each failed request last up to 75 seconds."""


def connect(endpoint, name):
    return S3Bucket.connect(endpoint, name, "us-east-1", static(*KEYS), retry_policy=QUICK)


def await_writes(minio, name, servers):
    """Wait until these servers use each other's drives, which their health does not show."""

    def writes(server):
        with suppress(StoreUnreachable):
            bucket = connect(minio.endpoint_of(server), name)
            bucket.put_part("ready", bucket.create_upload("ready"), 1, b"x")
            return True

    wait_for("writes through each server", lambda: all(map(writes, servers)), PATIENCE_SECONDS)


def strand_uploads(minio):
    minio.start(4)
    minio.kill(3)


def test_series_finishes_although_its_sites_uploads_are_stuck(minio, study):
    series = study.init(52, "--members north,south --rounds 2")
    study.command("invite series.yaml --all --insecure").succeed()
    minio.stop(4)
    runner = study.command("run series.yaml")
    study.join("north")
    study.join("south")
    study.wait_until_training(1)
    strand_uploads(minio)
    study.release(1)
    study.release(2)
    runner.succeed()
    study.command("verify series.yaml").succeed()

    assert any(line.startswith("PUT 503") for line in minio.requests())
    prefix = series["spec"]["template"]["updates"]["prefix"]
    for name, site in study.sites.items():
        site.succeed()
        assert study.trained_rounds(name) == [1, 2]
        key = f"{prefix.format(round=1)}{name}.safetensors"
        assert connect(minio.endpoint, study.name).stat(key)
        assert not connect(minio.endpoint_of(1), study.name).list_uploads(key)


def test_runner_replaces_a_stuck_upload_that_no_put_can_replace(minio, study):
    series = study.init(20, "--members north --rounds 1")
    series["spec"]["maxRequestMiB"] = 8
    series["spec"]["template"]["updates"]["deadlineSeconds"] = 30
    study.save(series)
    study.command("invite series.yaml --all --insecure").succeed()
    minio.stop(4)
    runner = study.command("run series.yaml")
    site = study.join("north")
    study.wait_until_training(1)
    strand_uploads(minio)
    study.release(1)
    runner.succeed()
    site.succeed()

    assert runner.has_printed("'north' gets a new upload")
    assert study.trained_rounds("north") == [1]


class Interrupted(Exception):
    pass


def interrupt_upload(access, key):
    """Store the first part only."""

    def interrupt(done, _size):
        if done >= 16 * MIB:
            raise Interrupted

    with pytest.raises(Interrupted):
        upload(UPDATE, access, key, num_examples=1, parallel=1, progress=interrupt)


def test_sites_keep_their_parts_in_an_outage_and_replace_a_stuck_upload(minio):
    name = minio.store.federation().name
    store = Store(minio.endpoint, name, *KEYS, retry_policy=QUICK)

    def begin(prefix):
        request = UrlRequest([(1, name, prefix)], [], up_to=48 * MIB)
        urls = Issuer(store, timedelta(hours=1)).issue("urls", request)
        sites = {f"{prefix}keys.safetensors": store}
        sites[f"{prefix}urls.safetensors"] = UrlAccess(urls, name, retry_policy=QUICK)
        for key, access in sites.items():
            interrupt_upload(access, key)
        return sites.items()

    sites = begin("outage/")
    minio.stop(3, 4)
    for key, access in sites:
        with pytest.raises(StoreUnreachable):
            upload(UPDATE, access, key, num_examples=1)
    minio.start(3)
    await_writes(minio, name, [1, 2, 3])
    for key, access in sites:
        sent = upload(UPDATE, access, key, num_examples=1)
        assert sent.bytes_sent == sent.bytes - 16 * MIB

    sites = begin("stuck/")
    strand_uploads(minio)
    await_writes(minio, name, [1, 2, 4])
    bucket = connect(minio.endpoint_of(1), name)
    for key, access in sites:
        (stuck,) = bucket.list_uploads(key)
        assert is_stuck(bucket, key, stuck)
        assert upload(UPDATE, access, key, num_examples=1).etag == bucket.etag(key)


class PatchRound:
    """A round with a model, two state vectors and a patch."""

    def __init__(self, minio):
        name = minio.store.federation().name
        self.bucket = connect(minio.endpoint, name)
        patch_kit.fill(self.bucket)
        wanted = patch_kit.patch_spec(
            "FedAdam", function_backoffLimit=1, output_bucket=name, updates_bucket=name
        )
        options = RoundOptions(started=0.0, policy=WaitPolicy(awaits_store=True), wait=False)
        self.round = Round(wanted, "uid", self.bucket, self.bucket, options)
        self.driver = RoundDriver(self.round, LocalPlatform(), pauses=NO_PAUSES)

    def plan(self):
        """Stop once only the shards are missing."""
        while not self.round.reconcile(Calls()).missing:
            pass

    async def reduce(self):
        """Stop once all parts are stored, and before any upload is completed."""
        while not self.bucket.stat(self.round.context.keys.outcome(1)):
            step, _ = await self.driver.step()
            await self.driver.wait(step.delay)

    async def finish(self):
        """Return the number of revisions."""
        finished = await self.driver.run(outage_seconds=600)
        assert finished.succeeded, finished
        assert verify(self.bucket, self.bucket, OUTPUT).difference is None
        return finished.document["plan"]["revision"]


def test_round_replaces_outputs_that_are_stuck_at_a_part_or_at_complete(minio):
    async def scenario():
        at_part = PatchRound(minio)
        at_complete = PatchRound(minio)
        minio.stop(4)
        at_part.plan()
        await at_complete.reduce()
        strand_uploads(minio)
        return await asyncio.gather(at_part.finish(), at_complete.finish())

    assert asyncio.run(scenario()) == [2, 2]


def test_round_keeps_its_shards_in_an_outage(minio):
    async def scenario():
        at_part = PatchRound(minio)
        at_part.plan()
        at_complete = PatchRound(minio)
        await at_complete.reduce()
        minio.stop(3, 4)
        rounds = asyncio.gather(at_part.finish(), at_complete.finish())
        await asyncio.sleep(120)  # longer than either round waits for a stuck upload
        await asyncio.to_thread(minio.start, 3, 4)
        return await rounds

    assert asyncio.run(scenario()) == [1, 1]
