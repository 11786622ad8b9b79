"""Verify secure rounds from their masked updates and published objects."""

import json

import numpy as np
import pytest
import safetensors.numpy
from support.masks import add_streams
from support.role_models import aggregate
from support.round_kit import OUTPUT, PREFIX, output_tensors
from support.secure_kit import MemoryRound, make_roster

from gradsharding._shared.secure.phases import Phase, message_key, notice_key, published_key
from gradsharding._site.model_files.compressing import DeltaRules
from gradsharding._site.model_files.masking import Scale, pair_tensors, write_masked
from gradsharding._tools.verification.unmasking import keystream
from gradsharding._tools.verification.verify import verify
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding.formats.metadata.masked import MASKED
from gradsharding_reducer.masks import Stream

BASE, MANIFEST, STATE = "base.safetensors", OUTPUT + ".manifest.json", "state/"
ROSTER = make_roster(list("abcdefg"), 4, 3.3, weights={"a": 3, "c": 11, "g": 5})
DROPOUTS = {"b": Phase.SHARES, "g": Phase.UPDATE, "f": Phase.REVEAL}
SURVIVORS = "acdef"


def model(seed):
    random = np.random.default_rng(seed)
    return {
        "bn.num_batches_tracked": np.array(seed * 1000),
        "bn.running_mean": random.normal(0, 100, 301).astype(np.float32),
        "empty": np.zeros((0, 3), np.float32),
        "frozen": np.ones(50, np.float32),
        "half": random.random(901).astype(np.float16),
        "counts": random.integers(-100, 100, 501).astype(np.int8),
        "layer.bias": random.random(7, np.float32),
        "layer.weight": random.random((41, 103), np.float32),
        "mask": np.array([True, False, True]),
        "wide": random.random(201),
    }


@pytest.fixture
def secure_round(bucket, platform, tmp_path):
    """Return a function that stores the sites' objects, and runs the round."""

    def run(method="FedAvg", dropouts=DROPOUTS, buffers=None):
        base, update, target = (tmp_path / name for name in (BASE, "update", "masked"))
        safetensors.numpy.save_file(model(0), base)
        bucket.put(BASE, base.read_bytes())
        protocol, etags = MemoryRound(ROSTER, 2, dropouts).run(until=Phase.UPDATE), {}
        rules = DeltaRules(None, buffers=buffers, is_selected=lambda name: name != "frozen")
        for name, statement in protocol.write().items():
            safetensors.numpy.save_file(model(ord(name)), update)
            scale = Scale(ROSTER.weight_of(name), ROSTER.total_weight, ROSTER.range)
            tensors = pair_tensors(update, base, rules)
            write_masked(target, tensors, scale, protocol.streams[name], {MASKED: statement})
            bucket.put(key := message_key(PREFIX, Phase.UPDATE, name), target.read_bytes())
            etags[name] = bucket.stat(key).etag
        protocol.publish(etags=etags)
        for phase, body in protocol.run().published.items():
            bucket.put(published_key(PREFIX, phase), body)
        for name in dropouts:
            bucket.put(notice_key(PREFIX, name), protocol.sites[name].notice())
        aggregation = {"method": method, "base": {"key": BASE}, "weighting": "Uniform"}
        return aggregate(
            bucket,
            platform,
            secureAggregation=ROSTER.to_document() | {"round": 2},
            members=[{"name": name} for name in ROSTER.names],
            aggregation=aggregation | ({} if buffers is None else {"buffers": buffers}),
            updates_content="Deltas",
            updates_tensors={"exclude": ["frozen"]},
            **({} if method == "FedAvg" else {"output_statePrefix": STATE}),
        )

    return run


def check(bucket, watch=lambda _read, _total: None):
    return verify(bucket, bucket, OUTPUT, watch, block_elements=1001)


def failure(bucket):
    with pytest.raises(RoundFailed) as caught:
        check(bucket)
    return caught.value


def flip(bucket, key, name):
    """Change the lowest bit of a tensor's first element."""
    body = bytearray(bucket.get(key))
    start = 8 + int.from_bytes(body[:8], "little")
    body[start + json.loads(body[8:start])[name]["data_offsets"][0]] ^= 1
    bucket.put(key, bytes(body))


@pytest.mark.parametrize(("first", "count"), [(0, 4), (3, 1), (5, 1000), (2**40 + 1, 9)])
@pytest.mark.parametrize("word", ["<u4", "<u8"])
def test_reference_stream_matches_the_reducers(word, first, count):
    words = np.zeros(count, word)
    add_streams(words, [Stream("ab" * 32, 1)], 300, first)
    start = first * words.itemsize
    assert keystream("ab" * 32, 300, start, start + words.nbytes) == words.tobytes()


@pytest.mark.parametrize(
    ("method", "dropouts", "buffers"),
    [
        ("FedAvg", {}, None),
        ("FedAvg", DROPOUTS, None),
        ("FedAdam", DROPOUTS, None),
        ("FedAvgM", {"a": Phase.KEYS, "d": Phase.CONFIRM}, ["bn.*", "half", "wide"]),
    ],
)
def test_output_matches_reference(bucket, secure_round, method, dropouts, buffers):
    document, progress = secure_round(method, dropouts, buffers), []
    verified = check(bucket, lambda read, total: progress.append((read, total)))
    assert verified.difference is None
    assert verified.participants == len(document["participants"])
    assert progress[-1] == (verified.bytes_read, verified.bytes_read)


def test_verified_output_is_the_survivors_mean(bucket, secure_round):
    secure_round()
    assert check(bucket).difference is None
    weights = [ROSTER.weight_of(name) for name in SURVIVORS]
    for name in "layer.weight", "bn.running_mean":
        mean = np.average([model(ord(site))[name] for site in SURVIVORS], 0, weights)
        np.testing.assert_allclose(output_tensors(bucket)[name], mean, rtol=1e-6, atol=1e-7)


@pytest.mark.parametrize("name", ["layer.weight", "bn.running_mean", "counts", "mask", "frozen"])
def test_changed_output_is_a_difference(bucket, secure_round, name):
    secure_round()
    flip(bucket, OUTPUT, name)
    assert check(bucket).difference.tensor == name


def test_changed_state_is_a_difference(bucket, secure_round):
    vector = secure_round("FedAdam")["state"][0]
    flip(bucket, vector["key"], "layer.bias")
    assert check(bucket).difference.tensor == f"{vector['name']} of layer.bias"


def test_changed_update_is_reported(bucket, secure_round):
    document, key = secure_round(), message_key(PREFIX, Phase.UPDATE, "a")
    flip(bucket, key, "layer.weight")
    error = failure(bucket)
    assert (error.reason, key in str(error)) == (Reason.UPDATE_GONE, True)
    # The sites signed the ETags, so changing the manifest too does not help.
    document["participants"][0]["etag"] = bucket.stat(key).etag
    bucket.put(MANIFEST, json.dumps(document).encode())
    assert failure(bucket).reason == Reason.MANIFEST_UNREADABLE


@pytest.mark.parametrize("phase", Phase)
def test_changed_or_deleted_published_object_is_reported(bucket, secure_round, phase):
    secure_round(dropouts={})
    key = published_key(PREFIX, phase)
    forged, shortened = (json.loads(bucket.get(key)) for _ in range(2))
    forged["messages"]["a"] = forged["messages"]["c"]
    for body in json.dumps(forged).encode(), b"\xff":
        bucket.put(key, body)
        error = failure(bucket)
        assert (error.reason, key in str(error)) == (Reason.UPDATE_UNREADABLE, True)
    shortened["messages"].pop("g"), shortened["etags"].pop("g", None)
    bucket.put(key, json.dumps(shortened).encode())
    is_last = phase is Phase.REVEAL  # no later signature covers it
    assert failure(bucket).reason == (
        Reason.MANIFEST_UNREADABLE if is_last else Reason.UPDATE_UNREADABLE
    )
    bucket.delete([key])
    error = failure(bucket)
    assert (error.reason, key in str(error)) == (Reason.UPDATE_GONE, True)


def test_changed_manifest_is_reported(bucket, secure_round):
    document = secure_round()
    record = document["secure"]
    for change, reason in (
        ({"secure": record | {"range": 8.0}}, Reason.MANIFEST_UNREADABLE),
        ({"secure": record | {"roster": {}}}, Reason.MANIFEST_UNREADABLE),
        ({"secure": record | {"absent": {}}}, Reason.MANIFEST_UNREADABLE),
        ({"secure": record | {"round": 3}}, Reason.UPDATE_UNREADABLE),
        ({"buffers": {"patterns": None, "tensors": []}}, Reason.MANIFEST_UNREADABLE),
        ({"clipping": {"maxNorm": 1.0}}, Reason.MANIFEST_UNREADABLE),
        ({"content": "Weights"}, Reason.MANIFEST_UNREADABLE),
    ):
        bucket.put(MANIFEST, json.dumps(document | change).encode())
        assert failure(bucket).reason == reason, change
    del document["secure"]
    bucket.put(MANIFEST, json.dumps(document).encode())
    assert failure(bucket).reason == Reason.UPDATE_UNREADABLE
