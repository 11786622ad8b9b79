"""Tensors that a site rounds or skips on load stay as they are, and missing training is reported."""

import pytest
import safetensors.torch
import torch
import transformers
from training.trainers import VOCABULARY, make_trainer

from gradsharding.training import Site, federate

FEDADAM = {"method": "FedAdam"}
UNTRAINED = "same weights as the model"


def bf16_model():
    return torch.nn.ParameterDict({"frozen": torch.zeros(64, 64), "head": torch.ones(4)}).bfloat16()


@pytest.mark.parametrize(
    ("settings", "overlap"),
    [
        pytest.param({}, False, id="plain"),
        pytest.param({}, True, id="overlap"),
        pytest.param({"secure": True}, False, id="secure", marks=pytest.mark.soak),
        pytest.param({"compression": "Int8"}, True, id="int8", marks=pytest.mark.soak),
        pytest.param(
            {"updates": {"content": "Deltas"}}, False, id="deltas", marks=pytest.mark.soak
        ),
    ],
)
def test_bf16_site_keeps_frozen_weights_exact_and_reports_an_untrained_round(
    start_series, caplog, settings, overlap
):
    frozen = torch.rand(64, 64, generator=torch.Generator().manual_seed(0)) / 8
    members = ["north", "south", "west"] if "secure" in settings else ["north"]
    initial = {"frozen": frozen, "head": torch.ones(4)}
    series = start_series(initial, members, 2, aggregation=FEDADAM, **settings)

    def take_part(name):
        model = bf16_model()
        with Site(model, overlap=overlap, **series.arguments(name)) as site:
            for current in site.rounds():
                if (name, current.number) != ("north", 2):
                    model["head"].data += 0.25
                site.submit(num_examples=1)

    series.run_sites(take_part)

    final = series.model(2)
    assert (final["frozen"] - frozen).abs().max().item() == 0
    assert (final["head"] > 1).all()
    assert caplog.text.count(UNTRAINED) == 1
    codes = [warning.code for result in series.results for warning in result.warnings]
    assert "RoundedWeights" not in codes


def save_qwen(folder):
    """Save a tiny model with tensors that its class skips, and return all tensors."""
    pytest.importorskip("transformers.models.qwen3_5")
    torch.manual_seed(0)
    config = transformers.Qwen3_5TextConfig(
        vocab_size=VOCABULARY,
        hidden_size=16,
        intermediate_size=16,
        num_hidden_layers=1,
        num_attention_heads=2,
        num_key_value_heads=1,
        layer_types=["full_attention"],
        use_cache=False,
    )
    transformers.Qwen3_5ForCausalLM(config).save_pretrained(folder)
    file = folder / "model.safetensors"
    tensors = safetensors.torch.load(file.read_bytes())
    tensors["mtp.fc.weight"] = torch.randn(64, 64)
    tensors["model.visual.pos_embed.weight"] = torch.randn(4, 4)
    safetensors.torch.save_file(tensors, file, {"format": "pt"})
    return tensors


@pytest.mark.parametrize(
    ("settings", "overlap"),
    [
        pytest.param({"compression": "Int8"}, False, id="int8"),
        pytest.param({"aggregation": FEDADAM}, True, id="overlap", marks=pytest.mark.soak),
    ],
)
def test_trainer_carries_skipped_tensors(start_series, tmp_path, caplog, settings, overlap):
    initial = save_qwen(tmp_path / "initial")
    series = start_series(initial, ["north"], 2, **settings)
    model = transformers.Qwen3_5ForCausalLM.from_pretrained(
        tmp_path / "initial", dtype=torch.bfloat16
    )
    trainer = make_trainer(tmp_path / "run", model, max_steps=4)

    federate(trainer, steps=2, overlap=overlap, **series.arguments("north"))
    trainer.train()

    final = series.model(2)
    for name in ("mtp.fc.weight", "model.visual.pos_embed.weight"):
        assert final[name].equal(initial[name])
    assert not final["lm_head.weight"].equal(initial["lm_head.weight"])
    assert UNTRAINED not in caplog.text


def test_secure_sites_carry_skipped_tensors(start_series, tmp_path, caplog):
    initial = save_qwen(tmp_path)
    series = start_series(initial, ["north", "south", "west"], 1, secure=True)
    models = {
        name: transformers.Qwen3_5ForCausalLM.from_pretrained(tmp_path) for name in series.members
    }

    def take_part(name):
        with Site(models[name], **series.arguments(name)) as site:
            for _ in site.rounds():
                site.submit(num_examples=1)

    series.run_sites(take_part)

    torch.testing.assert_close(series.model(1), initial, rtol=0, atol=0)
    assert caplog.text.count(UNTRAINED) == len(series.members)
