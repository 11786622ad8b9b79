"""A coordinator that controls the bucket gets nothing from real sites that unmasks one update."""

import base64
import json
from dataclasses import replace

import numpy as np
import pytest
import safetensors.numpy
from support.masks import add_streams
from support.secure_kit import MemoryRound, identity_of
from support.secure_sites import BASE, STEPS, trained

from gradsharding._shared.secure import shamir
from gradsharding._shared.secure.phases import Phase, ProtocolError
from gradsharding.api.pointer import SeriesState, Validation
from gradsharding.client import RosterChanged, TooLate
from gradsharding.errors import ResourceError, UpdateError

PHASES = list(Phase)


def assert_stopped_after(board, phase, reason, names=STEPS, error=ProtocolError):
    for name in names:
        with pytest.raises(error, match=reason):
            board.uploads[name].result(30)
        # Neither another call nor another wait takes the round up again.
        with pytest.raises(TooLate):
            board.sites[name].upload(trained(name))
        with pytest.raises(TimeoutError):
            board.wait(name)
        assert board.written(name) == PHASES[: PHASES.index(phase) + 1]


def test_substituted_keys_get_no_shares(board):
    board.join()
    messages = board.messages()
    body = base64.b64decode(json.loads(MemoryRound(board.roster).step("d", Phase.KEYS))["signed"])
    messages["d"] = board.transcript.sign(identity_of("coordinator"), "d", body[64:])
    board.show(Phase.KEYS, board.forge(messages))
    assert_stopped_after(board, Phase.KEYS, "Keys message of d has an invalid signature")


def test_roster_with_a_substituted_identity_gets_no_keys(board):
    document = board.roster.to_document()
    document["members"][3]["publicKey"] = identity_of("coordinator").public_key
    board.announce(roster=board.roster.from_document(document))
    with pytest.raises(RosterChanged):
        board.wait("a")
    assert board.written("a") == []


@pytest.mark.parametrize("phase", PHASES[:4])
def test_message_replayed_from_an_earlier_round_is_rejected(board, phase):
    earlier = MemoryRound(board.roster, 0).run()
    board.join()
    board.run(until=phase)
    board.show(phase, board.forge({**board.messages(), "d": earlier.messages[phase]["d"]}))
    assert_stopped_after(board, phase, f"{phase} message of d has an invalid signature")


@pytest.mark.parametrize("phase", PHASES[:4])
def test_set_below_the_threshold_is_rejected(board, phase):
    board.join()
    board.run(until=phase)
    messages = board.messages()
    board.show(phase, board.forge({name: messages[name] for name in "ab"}))
    assert_stopped_after(board, phase, "2 members, below the threshold of 3")


def test_different_survivor_sets_get_no_shares(board):
    """Two sites would reveal the seed of d, and two its mask key."""
    board.join()
    board.run(until=Phase.UPDATE)
    statements = board.messages()
    board.show(Phase.UPDATE, board.forge({name: statements[name] for name in "abc"}), to="ab")
    board.publish(to="cd")
    board.show(Phase.CONFIRM, board.forge(board.messages()))
    assert_stopped_after(board, Phase.CONFIRM, "Confirm message of . has an invalid signature")


def test_request_for_both_shares_gets_only_one(board):
    board.join()
    board.run(until=Phase.UPDATE)
    statements = board.messages()
    without_d = board.forge({name: statements[name] for name in "abc"})
    board.run()
    for name in STEPS:
        board.uploads[name].result(30)
    before = {name: [board.stored(phase, name) for phase in Phase] for name in STEPS}

    # The seed of d is known. Now the coordinator declares d a dropout, also to restarted sites.
    board.show(Phase.UPDATE, without_d)
    for name in "abc":
        for site in board.sites[name], board.site(name):
            with pytest.raises(TimeoutError):
                site.wait(timeout_seconds=0, tell=board.told.append)
    assert {name: [board.stored(phase, name) for phase in Phase] for name in STEPS} == before
    for name in STEPS:
        reveal = base64.b64decode(json.loads(board.stored(Phase.REVEAL, name))["signed"])
        assert len(reveal) == 64 + len(STEPS) * shamir.SHARE_BYTES
    words = safetensors.numpy.load(board.stored(Phase.UPDATE, "d"))["w"]
    add_streams(words, board.transcript.streams()[3:], 0, 0, subtract=True)
    assert not np.any(abs(words.view(np.int32) * 8 * 6 / 2**30 - STEPS["d"]) < 1e-6)


def other_model(board):
    return {"model": board.put_model("x", {**BASE, "frozen": -BASE["frozen"]})}


def other_config(board):
    return {"model": board.put_model("x", BASE, config=b'{"dropout": 0}')}


@pytest.mark.parametrize(
    "lie",
    [
        other_model,
        other_config,
        lambda _: {"config": ()},
        lambda _: {"validation": Validation(include=("frozen",))},
        lambda _: {"buffers": ("w",)},
        lambda _: {"content": "Deltas"},
    ],
    ids=["model", "config", "no config", "selection", "buffers", "content"],
)
def test_sites_that_were_told_different_things_confirm_nothing(board, lie):
    board.announce(to="a", **lie(board))
    board.join()
    board.run(until=Phase.UPDATE)
    board.show(Phase.UPDATE, board.forge(board.messages()))
    assert_stopped_after(board, Phase.UPDATE, "masked different models, config files or tensors")


def test_context_is_of_what_the_trainer_got_even_if_the_bucket_is_honest_afterwards(board):
    board.bucket.put("0/config.json", b'{"dropout": 0}')
    board.wait("a")
    board.sites["a"].download(f"{board.folder}/model/")
    board.bucket.put("0/config.json", b"{}")
    board.upload("a")
    board.join("bcd")
    board.run(until=Phase.UPDATE)
    contexts = {name: board.transcript.check(name, one) for name, one in board.messages().items()}
    assert contexts["a"] != contexts["b"] == contexts["c"]


def test_model_swapped_within_a_round_is_not_masked_as_the_announced_one(board):
    board.wait("a")
    body = board.bucket.get(board.model.key)
    board.bucket.delete([board.model.key])
    board.announce(to="a", **other_model(board))
    board.sites["a"].download(board.folder / "a.safetensors")
    board.bucket.put(board.model.key, body)
    board.announce()
    with pytest.raises(UpdateError, match="has not downloaded the model of round 1"):
        board.sites["a"].upload(trained("a"))
    assert Phase.UPDATE not in board.written("a")


def test_config_file_of_an_earlier_round_does_not_stay_with_the_trainer(board):
    folder = board.folder / "model"
    board.wait("a")
    board.sites["a"].download(f"{folder}/")
    board.start(2)
    board.announce(config=())
    board.site("a")
    board.wait("a")
    board.sites["a"].download(folder)
    assert [path.name for path in folder.iterdir()] == ["model.safetensors"]


@pytest.mark.parametrize("changes", [{}, {"compression": "Int8"}, {"max_staleness": 2}], ids=str)
def test_pointer_that_turns_masking_off_gets_nothing(board, changes):
    board.announce(roster=None, **changes)
    site = board.site("a")
    for call in site.wait, lambda: site.upload(trained("a"), num_examples=1):
        with pytest.raises(ResourceError, match="never uploads a plain update"):
            call()
    assert board.written("a") == []


def test_masking_turned_off_during_training_still_gets_a_masked_update(board):
    for name in STEPS:
        board.fetch(name)
    board.announce(roster=None)
    for name in STEPS:
        board.upload(name)
    board.run()
    assert safetensors.numpy.load(board.stored(Phase.UPDATE, "a"))["w"].dtype == np.uint32


@pytest.mark.parametrize("restarts", [False, True])
def test_pointer_that_goes_back_gets_no_keys(board, restarts):
    board.start(5)
    board.wait("a")
    board.start(4)
    if restarts:
        board.site("a")
    for _ in range(2):
        with pytest.raises(TimeoutError):
            board.wait("a")
    [message] = board.told
    assert "round 4" in message
    assert "already entered round 5" in message
    assert board.written("a") == []


def test_false_end_of_the_series_does_not_hide_what_the_trainer_got(board):
    """Otherwise the site trains one model, and masks under the context of the announced one."""
    for name in STEPS:
        board.wait(name)
    board.run(until=Phase.UPDATE)
    honest = board.bucket.get(board.model.key)
    board.bucket.delete([board.model.key])
    board.announce(to="a", state=SeriesState.FINISHED, **other_model(board))

    def go_on(done, total):
        if done == total:
            board.bucket.put(board.model.key, honest)
            board.announce()

    board.sites["a"].download(board.folder / "a.safetensors", progress=go_on)
    with pytest.raises(UpdateError, match="has not downloaded the model of round 1"):
        board.sites["a"].upload(trained("a"))
    assert Phase.UPDATE not in board.written("a")


def test_model_that_the_site_did_not_hash_is_not_masked(board):
    board.wait("a")
    with pytest.raises(UpdateError, match="has not downloaded the model of round 1"):
        board.sites["a"].upload(trained("a"))


def test_weights_of_an_earlier_round_do_not_stay_under_the_name_that_trainers_load(board):
    folder = board.folder / "model"
    board.wait("a")
    board.sites["a"].download(f"{folder}/")
    board.bucket.put("0/other.safetensors", board.bucket.get(board.model.key))
    board.model = replace(board.model, key="0/other.safetensors")
    board.start(2)
    board.wait("a")
    board.sites["a"].download(folder)
    assert [path.name for path in folder.glob("*.safetensors")] == ["other.safetensors"]
