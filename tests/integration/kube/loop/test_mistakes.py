"""The real operator shows the warnings about mistakes in a series' status and Events."""

from support.operator_series import FEDAVG, Training
from support.round_kit import tensors, upload

from gradsharding.rounds.state.warnings import warnings_in


def codes(training):
    return {warning.code for warning in warnings_in(training.get().get("status", {}))}


def test_older_file_causes_events_until_it_is_corrected(world, eager):
    training = Training(world)
    training.send(1)
    training.apply(template={"aggregation": {"maxWeightShare": 0.9}})
    world.operator()
    training.until_round(2, "Collecting")

    training.patch(template={"aggregation": {"maxWeightShare": None}})
    [(kind, message)] = training.events("ProtectionRemoved")
    assert kind == "Warning"
    assert '"maxWeightShare": 0.9' in message
    training.patch(rounds=1)
    training.events("RoundsCutOff")

    training.patch(rounds=3, template={"aggregation": {"maxWeightShare": 0.9}})
    training.until_round(2, "Collecting")
    assert not codes(training)


def test_status_names_a_dominant_site_and_failing_rounds(world, eager):
    training = Training(world)
    for number in range(1, 5):
        for name, examples in (("north", 10**9), ("south", 10)):
            values = tensors(number, 400)
            if number > 1:
                values["layer.bias"][0] = float("nan")
            upload(
                world.bucket, f"{name}.safetensors", values, examples, f"digits/{number}/updates/"
            )
    updates = FEDAVG["updates"] | {"deadlineSeconds": 1}
    training.apply(rounds=4, onRoundFailure="Skip", template={"updates": updates})
    world.operator()
    training.until("Finished")
    assert {"DominantUpdate", "RoundsFailing"} <= codes(training)
    training.events("RoundsFailing")
