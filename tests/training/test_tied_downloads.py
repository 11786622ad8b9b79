"""A state dict of a round with noise or masks loads strictly into a model with tied weights."""

import pytest
import torch
from support.member_scenario import PATIENCE
from training.trainers import tiny_gpt2

from gradsharding.cli import main
from gradsharding.client import Federation
from gradsharding.torch import load_aggregate, save_update

NOISE = {"weighting": "Uniform", "clipping": {"maxNorm": 1}, "noise": {"multiplier": 0.01}}
NOISE |= {"method": "FedAvgM"}
MEMBERS = ("north", "south", "west")


@pytest.mark.parametrize(
    "options", [{"aggregation": NOISE}, {"secure": True}], ids=["noise", "masks"]
)
def test_state_dict_has_the_tied_head(start_series, tmp_path, monkeypatch, options):
    monkeypatch.setenv("GRADSHARDING_NOISE_SECRET", "s" * 32)
    tiny_gpt2().save_pretrained(tmp_path / "initial")  # which does not state the tie
    series = start_series(tmp_path / "initial", MEMBERS, 2, **options)
    models = {name: tiny_gpt2() for name in MEMBERS}

    def take_part(name):
        model = models[name]
        optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        tokens = torch.arange(8).unsqueeze(0) + MEMBERS.index(name)
        file = tmp_path / f"{name}.safetensors"
        update = tmp_path / f"{name}-update.safetensors"
        with Federation(**series.arguments(name)) as site:
            while not site.wait(timeout_seconds=PATIENCE, poll_seconds=0.1).has_ended:
                site.download(file)
                load_aggregate(model, file)
                optimizer.zero_grad()
                model(tokens, labels=tokens).loss.backward()
                optimizer.step()
                site.upload(save_update(model, update, num_examples=1))

    series.run_sites(take_part)
    file = tmp_path / "final.pt"
    assert main(["download", str(file), "--urls", str(series.invitation("north"))]) == 0

    loaded = tiny_gpt2(seed=1)
    loaded.load_state_dict(torch.load(file), strict=True)
    assert torch.equal(loaded.lm_head.weight, series.model(2)["transformer.wte.weight"])
