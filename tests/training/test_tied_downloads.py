"""A downloaded state dict loads strictly into a model with tied weights."""

import copy

import pytest
import safetensors.torch
import torch
from support.member_scenario import PATIENCE
from training.trainers import tiny_gpt2

from gradsharding.cli import main
from gradsharding.client import Federation
from gradsharding.torch import load_aggregate, save_update
from gradsharding.training import Site

NOISE = {"weighting": "Uniform", "clipping": {"maxNorm": 1}, "noise": {"multiplier": 0.01}}
NOISE |= {"method": "FedAvgM"}
MEMBERS = ("north", "south", "west")


def train(model, name):
    tokens = torch.arange(8).unsqueeze(0) + MEMBERS.index(name)
    model.zero_grad()
    model(tokens, labels=tokens).loss.backward()
    torch.optim.SGD(model.parameters(), lr=0.1).step()


def with_site(series, name, model):
    with Site(model, **series.arguments(name)) as site:
        for _ in site.rounds():
            train(model, name)
            site.submit(num_examples=1)


def with_files(series, name, model, save=save_update):
    file = series.folder / f"{name}.safetensors"
    update = series.folder / f"{name}-update.safetensors"
    with Federation(**series.arguments(name)) as site:
        while not site.wait(timeout_seconds=PATIENCE, poll_seconds=0.1).has_ended:
            site.download(file)
            load_aggregate(model, file)
            train(model, name)
            save(model, update, num_examples=1)
            site.upload(update)


def save_without_tie(model, path, num_examples):
    """Write an update as the ``Site`` of 0.13.0 did."""
    tensors = model.state_dict()
    del tensors["lm_head.weight"]
    safetensors.torch.save_file(tensors, path, {"num_examples": str(num_examples)})


@pytest.fixture
def initial(tmp_path, monkeypatch):
    monkeypatch.setenv("GRADSHARDING_NOISE_SECRET", "s" * 32)
    tiny_gpt2().save_pretrained(tmp_path / "initial")  # which does not state the tie
    return tmp_path / "initial"


def downloaded_state(series):
    file = series.folder / "final.pt"
    assert main(["download", str(file), "--urls", str(series.invitation("north"))]) == 0
    return torch.load(file)


@pytest.mark.parametrize(
    ("take_part", "options"),
    [
        pytest.param(with_files, {"aggregation": NOISE}, id="files-noise"),
        pytest.param(with_files, {"secure": True}, id="files-masks"),
        pytest.param(with_site, {}, id="site-plain"),
        pytest.param(with_site, {"secure": True}, id="site-masks"),
    ],
)
def test_state_dict_has_the_tied_head(start_series, initial, take_part, options):
    series = start_series(initial, MEMBERS, 2, **options)
    models = {name: tiny_gpt2() for name in MEMBERS}

    series.run_sites(lambda name: take_part(series, name, models[name]))

    loaded = tiny_gpt2(seed=1)
    loaded.load_state_dict(downloaded_state(series), strict=True)
    assert torch.equal(loaded.lm_head.weight, series.model(2)["transformer.wte.weight"])


@pytest.mark.parametrize("secure", [False, True], ids=["plain", "masks"])
def test_site_that_states_no_tie_is_averaged_with_the_others(start_series, initial, secure):
    series = start_series(initial, MEMBERS, 2, secure=secure)
    models = {name: tiny_gpt2() for name in MEMBERS}

    def take_part(name):
        if name == "west":
            with_files(series, name, models[name], save_without_tie)
        else:
            with_site(series, name, models[name])

    series.run_sites(take_part)

    expected = tiny_gpt2()
    for _ in range(2):
        copies = [copy.deepcopy(expected) for _ in MEMBERS]
        for name, model in zip(MEMBERS, copies, strict=True):
            train(model, name)
        states = [model.state_dict() for model in copies]
        expected.load_state_dict({key: sum(one[key] for one in states) / 3 for key in states[0]})
    for key, tensor in series.model(2).items():
        torch.testing.assert_close(tensor, expected.state_dict()[key], atol=1e-4, rtol=0)


class Network(torch.nn.Module):
    def __init__(self, is_tied):
        super().__init__()
        self.embed = torch.nn.Embedding(4, 2)
        self.hidden = torch.nn.Linear(2, 2)
        self.lm_head = torch.nn.Linear(2, 4, bias=False)
        if is_tied:
            self.lm_head.weight = self.embed.weight


@pytest.mark.parametrize(
    "network",
    [torch.nn.Linear(2, 2), Network(is_tied=False), Network(is_tied=True)],
    ids=["linear", "embedding", "tied head"],
)
def test_state_dict_lacks_the_names_in_a_loss_that_holds_the_network(start_series, network):
    plain = torch.nn.ModuleDict({"model": network})
    initial = {name: value.detach() for name, value in plain.named_parameters()}
    series = start_series(initial, MEMBERS[:2], 1)

    def take_part(name):
        model = copy.deepcopy(plain)
        model["loss"] = torch.nn.ModuleDict({"model": model["model"]})
        with Site(model, **series.arguments(name)) as site:
            for _ in site.rounds():
                for parameter in model.parameters():
                    parameter.data += 0.1
                site.submit(num_examples=1)

    series.run_sites(take_part)

    loaded = copy.deepcopy(plain)
    loaded.load_state_dict(downloaded_state(series), strict=True)
    for before, after in zip(plain.parameters(), loaded.parameters(), strict=True):
        torch.testing.assert_close(after, before + 0.1)


@pytest.mark.parametrize("take_part", [with_site, with_files])
def test_tie_in_a_wrapped_model_has_the_files_name(start_series, initial, take_part):
    class Wrapper(torch.nn.Module):
        def __init__(self):
            super().__init__()
            self.net = tiny_gpt2()
            self.loss = torch.nn.ModuleDict({"model": self.net})

        def forward(self, tokens, labels):
            return self.net(tokens, labels=labels)

    series = start_series(initial, MEMBERS[:2], 1)
    models = {name: Wrapper() for name in MEMBERS[:2]}

    series.run_sites(lambda name: take_part(series, name, models[name]))

    tiny_gpt2().load_state_dict(downloaded_state(series), strict=True)


def test_state_dict_of_a_base_model_lacks_the_sites_tied_head(start_series, tmp_path):
    tiny_gpt2().transformer.save_pretrained(tmp_path / "base")
    series = start_series(tmp_path / "base", MEMBERS[:2], 1)
    models = {name: tiny_gpt2() for name in MEMBERS[:2]}

    series.run_sites(lambda name: with_site(series, name, models[name]))

    tiny_gpt2().transformer.load_state_dict(downloaded_state(series), strict=True)
