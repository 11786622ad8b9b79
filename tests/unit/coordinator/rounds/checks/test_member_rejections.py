"""What a collecting round tells members about their rejected updates."""

from dataclasses import replace

import numpy as np
import pytest
import safetensors.numpy
from support.memory_store import MemoryStore
from support.round_kit import PREFIX, manifest, tensors, upload

from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._coordinator.rounds.collection.collection_status import (
    _first_rejection,
    member_rejections,
)
from gradsharding._coordinator.rounds.reading.collected import Rejection
from gradsharding._coordinator.rounds.state.rejections import MAX_CAUSE_CHARACTERS
from gradsharding.api.members import Member
from gradsharding.api.spec import parse_round
from gradsharding.errors.reason.rejection_code import RejectionCode, rejection_code


def collect_disagreement():
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        upload(bucket, "north.safetensors", tensors(1) | {"private.head": tensors(1)["steps"]})
        upload(bucket, "south.safetensors", tensors(2))
        upload(bucket, "stranger.safetensors", tensors(3))
        members = [Member("north"), Member("south")]
        return Collector(bucket, PREFIX, "NumExamples").collect(None, members)


def test_cause_describes_no_other_members_update():
    collected = collect_disagreement()
    assert "private.head" in collected.rejected[1].reason
    north, south = member_rejections(collected)
    assert (south.key, south.etag) == (f"{PREFIX}south.safetensors", collected.rejected[1].etag)
    assert "1 of 2 updates" in south.cause
    assert not [word for word in ("north", "private.head") if word in south.cause]
    assert north.cause == south.cause


@pytest.mark.parametrize(("model_classes", "is_blamed"), [(10, False), (9, True), (8, True)])
def test_update_that_loses_the_vote_is_blamed_unless_it_fits_the_model(model_classes, is_blamed):
    def weights(classes):
        return {"coef": np.ones((classes, 4), np.float32)}

    with MemoryStore() as store:
        bucket = store.bucket("federation")
        bucket.put("model.safetensors", safetensors.numpy.save(weights(model_classes)))
        classes = {"north": 10, "south": 9, "west": 9}
        for name, count in classes.items():
            upload(bucket, f"{name}.safetensors", weights(count))
        spec = parse_round(manifest(updates_model={"key": "model.safetensors"}))
        collected = Collector.of(bucket, spec).collect(None, [*map(Member, classes)])
    [north] = member_rejections(collected)
    assert (rejection_code(north.cause) is RejectionCode.OUTVOTED) != is_blamed
    assert "coef" in collected.rejected[0].reason
    status = _first_rejection(collected)
    assert ("--replace" in status) == is_blamed
    assert (rejection_code(status) is RejectionCode.OUTVOTED) != is_blamed


def test_cause_is_bounded():
    collected = replace(collect_disagreement(), rejected=(Rejection("north.npy", "e", "x" * 9999),))
    assert [len(update.cause) for update in member_rejections(collected)] == [MAX_CAUSE_CHARACTERS]
