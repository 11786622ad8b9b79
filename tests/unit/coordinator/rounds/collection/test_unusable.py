"""Updates of a failed round that clients must replace before it is retried."""

import json

import numpy as np
import pytest
from support.inline_platform import InlinePlatform
from support.round_kit import OUTPUT, PREFIX, make_round, run, spec, tensors, upload

from gradsharding._coordinator.rounds.results import unusable_updates
from gradsharding.api.pointer import MAX_UNUSABLE

KEY = PREFIX + "1.safetensors"


@pytest.mark.parametrize("how", ["removed", "overwritten", "spoilt"])
def test_only_invalid_content_is_unusable(bucket, how):
    """The replacement of an overwritten update was never rejected."""
    values = tensors(1)
    if how == "spoilt":
        values["layer.bias"].flat[0] = np.nan
    upload(bucket, "0.safetensors", tensors(0))
    upload(bucket, "1.safetensors", values)
    sent = bucket.stat(KEY).etag

    def meddle(_task, number):
        if number == 1 and how == "removed":
            bucket.delete([KEY])
        if number == 1 and how == "overwritten":
            upload(bucket, "1.safetensors", tensors(2))

    strict = spec(aggregation_invalidUpdatePolicy="Fail")
    finished = run(
        make_round(bucket, spec=strict, wait=False), InlinePlatform(bucket.origin, meddle)
    )
    assert finished.reason == "InvalidUpdate"
    assert unusable_updates(bucket, strict) == ([sent] if how == "spoilt" else [])


def test_list_is_limited_to_pointer_capacity(bucket):
    """The round would otherwise wait for clients that were never notified."""
    rows = [
        {"key": "a", "etag": str(number), "reason": "holds NaN"}
        for number in range(MAX_UNUSABLE + 1)
    ]
    failed = {"outcome": "Failed", "spec_digest": spec().digest(), "excluded": rows}
    bucket.put(f"{OUTPUT}.round/u/1/outcome.json", json.dumps(failed).encode())
    assert len(unusable_updates(bucket, spec())) == MAX_UNUSABLE


def test_all_updates_are_unusable_if_layouts_disagree(bucket):
    """The wrong ones cannot be identified, and a retry would fail the same way."""
    upload(bucket, "0.safetensors", tensors(0))
    upload(bucket, "1.safetensors", {"other": np.ones(3, np.float32)})
    assert (
        run(make_round(bucket, wait=False), InlinePlatform(bucket.origin)).reason
        == "LayoutsDisagree"
    )
    assert set(unusable_updates(bucket, spec())) == {info.etag for info in bucket.list(PREFIX)}
