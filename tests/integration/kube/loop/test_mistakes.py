"""The real operator shows the warnings about mistakes in a series' status and Events."""

import safetensors.numpy
from support.operator_series import FEDAVG, Training
from support.round_kit import tensors, upload

from gradsharding._coordinator.rounds.state.warnings import warnings_in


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
    assert "at least 2" in training.until("InvalidSpec")["message"]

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
    assert "digits/1/model.safetensors" in training.until("RoundFailed")["message"]
    assert {"DominantUpdate", "RoundsFailing"} <= codes(training)
    training.events("RoundsFailing")


def test_refused_series_starts_once_it_spells_out_the_former_default(world, eager):
    training = Training(world)
    training.apply(best={"metric": "loss"})
    world.operator()
    assert "spec.best.mode" in training.until("InvalidSpec")["message"]
    training.patch(best={"mode": "Min"})
    training.until_round(1, "Collecting")


def test_noise_can_be_corrected_until_the_first_update_arrives(world, eager):
    def noise(multiplier):
        noise = {"multiplier": multiplier, "secretName": "noise"}
        return {"aggregation": {"weighting": "Uniform", "clipping": {"maxNorm": 1}, "noise": noise}}

    training = Training(world)
    world.secret("noise", noise="0123456789abcdef" * 4)
    world.bucket.put("digits/0.safetensors", safetensors.numpy.save(tensors(0, 400)))
    training.apply(initialModel={"key": "digits/0.safetensors"}, template=noise(60))
    world.operator()
    training.until_round(1, "Collecting")
    training.patch(template=noise(6))
    world.cluster.wait(lambda: training.created() == ["digits-1"] * 2, "the corrected round")
    training.send(1)
    training.until_round(2, "Collecting")

    training.patch(template=noise(1))
    training.send(2)
    assert "at least 6.0" in training.until("InvalidSpec")["message"]
    assert len(training.outputs()) == 2
