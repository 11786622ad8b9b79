"""A series with secure aggregation, run by the real operator."""

import numpy as np
import safetensors.numpy
from support.member_series import UPDATES
from support.operator_series import Training
from support.round_kit import tensors
from support.secure_kit import SERIES_ID, MemoryRound, identity_of, make_roster
from support.unpinned_series import begin_unpinned

from gradsharding._shared.secure.model_digest import model_digest
from gradsharding._shared.secure.phases import Phase, message_key, published_key

NAMES, PREFIX = "abcd", "digits/1/updates/"


def until_awaited(training, names, phase):
    def is_shown():
        awaited = training.get().get("status", {}).get("awaited")
        return awaited == names and phase in training.succeeded()["message"]

    training.world.cluster.wait(is_shown, f"{phase} awaits {names}")


def test_round_below_threshold_is_never_run_again(world, eager):
    training, sites = Training(world), MemoryRound(make_roster(NAMES))
    world.bucket.put("digits/0.safetensors", safetensors.numpy.save(tensors(0, 400)))
    training.apply(
        members=[{"name": name, "publicKey": identity_of(name).public_key} for name in NAMES],
        secureAggregation={"id": SERIES_ID},
        initialModel={"key": "digits/0.safetensors"},
        template={"updates": UPDATES | {"deadlineSeconds": 600}},
    )
    for name in NAMES:
        world.bucket.put(message_key(PREFIX, Phase.KEYS, name), sites.step(name, Phase.KEYS))
    begin_unpinned(world.bucket, training.get())
    operator = world.operator()
    until_awaited(training, list(NAMES), "(Shares)")
    assert training.events("ModelNotPinned")[0][0] == "Warning"
    keys = world.bucket.get(published_key(PREFIX, Phase.KEYS))
    for name in "ac":
        shares = sites.step(name, Phase.SHARES, keys)
        world.bucket.put(message_key(PREFIX, Phase.SHARES, name), shares)
    until_awaited(training, ["b", "d"], "(Shares)")

    def pass_time(operation, key):
        if (operation, key) == ("list", PREFIX):
            world.ahead += 4  # a jump would give the phase its time again

    operator.store.after = pass_time
    assert "absent: b, d" in world.wait_for_end("False", "QuorumNotMet", "digits-1")["message"]
    until_awaited(training, list(NAMES), "(Keys)")
    operator.stop()
    world.delete("digits-1")
    world.delete("digits-2")
    world.operator()
    world.cluster.wait(lambda: len(training.created()) == 3, "a new round")
    assert training.created() == ["digits-1", "digits-2", "digits-2"]


def test_open_round_can_be_abandoned(world, eager):
    training = Training(world)
    world.bucket.put("digits/0.safetensors", safetensors.numpy.save(tensors(0, 400)))
    training.apply(
        members=[{"name": name, "publicKey": identity_of(name).public_key} for name in NAMES],
        secureAggregation={"id": SERIES_ID},
        initialModel={"key": "digits/0.safetensors"},
        template={"updates": UPDATES | {"deadlineSeconds": 600}},
    )
    begin_unpinned(world.bucket, training.get())
    world.operator()
    until_awaited(training, list(NAMES), "(Keys)")
    training.patch(discardedRounds=[1])
    training.until_round(2, "Collecting")


def test_wrong_model_digest_blocks_the_series_until_it_is_corrected(world, eager):
    training = Training(world)
    world.bucket.put("digits/0.safetensors", safetensors.numpy.save({"w": np.ones(3, "f4")}))
    digest = model_digest({}, [("w", "F32", [3])])
    training.apply(
        members=[{"name": name, "publicKey": identity_of(name).public_key} for name in NAMES],
        secureAggregation={"id": SERIES_ID, "modelDigest": "0" * 64},
        initialModel={"key": "digits/0.safetensors"},
        template={"updates": UPDATES | {"deadlineSeconds": 600}},
    )
    world.operator()
    training.until("InvalidSpec")
    assert digest in training.succeeded()["message"]
    assert training.created() == []
    training.patch(secureAggregation={"id": SERIES_ID, "modelDigest": digest})
    until_awaited(training, list(NAMES), "(Keys)")
    assert world.get("digits-1")["spec"]["secureAggregation"]["modelDigest"] == digest
