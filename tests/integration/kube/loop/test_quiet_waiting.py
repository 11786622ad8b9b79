"""A waiting series polls without reconciling, and still follows its Secret and its edits."""

from dataclasses import replace

from support.member_series import UPDATES, members
from support.operator_series import Training
from support.operators import FAST

from gradsharding._coordinator.rounds.state.timing import Timing

RARELY = {"round_timing": Timing(shortest=0.05, longest=3600.0, ask_again=0.001)}


def waiting(world, **timing):
    training = Training(world)
    training.send(1)
    training.apply(members=members("123"), template={"updates": UPDATES}, rounds=1)
    operator = world.operator(timing=replace(FAST, **timing), wiring=RARELY)
    world.cluster.wait(lambda: training.get().get("status", {}).get("awaited") == ["3"])
    return training, operator


def test_only_an_edit_reconciles_a_waiting_round(world):
    training, operator = waiting(world, secret_check=3600.0)

    def polls():
        return operator.operations.count(("stat", "digits/1/updates/3.safetensors"))

    passes, before = operator.passes, polls()
    world.cluster.wait(lambda: polls() > before + 10, "polls")
    assert operator.passes == passes
    training.patch(members=members("12"))
    training.until("Finished")


def test_waiting_round_adopts_a_rotated_secret(world):
    _, operator = waiting(world, secret_check=0.05, secret_age=0.1)
    world.secret("store", accessKey="access-2", secretKey="secret-2")
    world.cluster.wait(lambda: operator.keys.retrieve().access_key == "access-2", "the new key")
    assert operator.keys.retrieve().secret_key == "secret-2"


def test_suspended_series_notices_that_its_secret_is_unusable(world):
    training = Training(world)
    training.apply(members=members("12"), template={"updates": UPDATES}, suspend=True)
    world.operator(timing=replace(FAST, secret_check=0.05, secret_age=0.1))
    training.until("Suspended")
    world.secret("store", accessKey="access-2")
    world.cluster.wait(lambda: "secretKey" in training.succeeded()["message"], "the report")
