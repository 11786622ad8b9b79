"""Run the code of the guide to ``Site``, as the page has it."""

import re
import shlex
from collections import OrderedDict

import pytest
import safetensors.torch
import torch
import yaml
from support.command_runs import Desk
from support.doc_pages import text
from torch.nn.functional import cross_entropy
from torch.utils.data import DataLoader, TensorDataset
from training.regression import (
    DILOCO,
    EXAMPLES,
    assert_outer_steps,
    distance,
    generator,
    make_model,
    randomized,
)

from gradsharding.training import Site

CENTERS = {"north": 3.0, "south": -3.0}
"""The mean of each site's inputs."""


@pytest.fixture(autouse=True)
def _own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))


def block(heading, language="python"):
    """Return the first block of code below a heading."""
    section = text("guides/site.md").split(f"# {heading}\n")[1]
    return re.search(rf"^```{language}\n(.*?)^```", section, re.DOTALL | re.MULTILINE)[1]


def loader_of(name):
    noise = torch.randn(EXAMPLES[name], 4, generator=generator(name))
    examples = TensorDataset(CENTERS[name] + noise, noise[:, :3].argmax(1))
    return DataLoader(examples, batch_size=8)


def run(series, heading, variables_of):
    """Run a block at every site. Return each site's variables afterwards."""

    def take_part(name):
        # The sites are threads, so they cannot each have a GRADSHARDING_INVITATION.
        invitation = str(series.invitation(name))
        code = block(heading).replace("Site(model,", f"Site(model, {invitation!r},")
        variables = {"loader": loader_of(name), **variables_of(name)}
        exec(code, variables)
        return variables

    sites = series.run_sites(take_part)
    assert series.wait().succeeded
    return sites


def from_first_block(name):
    """Return what later blocks take from the first one."""
    model = make_model(name)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.05)
    return {"model": model, "optimizer": optimizer, "Site": Site, "cross_entropy": cross_entropy}


def test_diloco_takes_a_nesterov_step_while_adamw_continues(start_series):
    aggregation = yaml.safe_load(block("DiLoCo", "yaml"))["aggregation"]
    series = start_series(make_model(), CENTERS, 3, aggregation=aggregation)
    sites = run(series, "Wrap the loop", lambda name: {"model": make_model(name)})

    assert_outer_steps(series, 3, DILOCO)
    assert all(result.metrics["loss"] > 0 for result in series.results)
    for site in sites.values():
        assert distance(site["model"].state_dict(), series.model(3)) == 0
        steps = {state["step"].item() for state in site["optimizer"].state.values()}
        assert steps == {3 * len(site["loader"])}


def test_every_model_is_evaluated(start_series):
    evaluated = {name: [] for name in CENTERS}

    def variables_of(name):
        def accuracy(model):
            evaluated[name].append(model[2].bias.detach().clone())
            return len(evaluated[name]) / 4

        def train(model, _round):
            model[2].bias.data += 1

        return from_first_block(name) | {"accuracy": accuracy, "train": train}

    series = start_series(make_model(), CENTERS, 2, evaluation={})
    run(series, "Evaluate each model", variables_of)

    for name, biases in evaluated.items():
        expected = [series.model(number)["2.bias"] for number in range(3)]
        torch.testing.assert_close(biases, expected, rtol=0, atol=0)
        scores = [series.evaluation(number, name).metrics["accuracy"] for number in range(3)]
        assert scores == [0.25, 0.5, 0.75]


def test_fedbn_sites_share_all_but_their_normalization(
    start_series, seaweedfs, tmp_path, monkeypatch
):
    def normalizing_model(seed):
        layers = OrderedDict(bn1=torch.nn.BatchNorm1d(4, momentum=0.5), head=torch.nn.Linear(4, 3))
        return randomized(torch.nn.Sequential(layers), seed)

    monkeypatch.chdir(tmp_path)
    initial = normalizing_model("initial")
    safetensors.torch.save_file(initial.state_dict(), "initial.safetensors")
    desk = Desk(seaweedfs, tmp_path)
    command = block("FedBN", "sh").replace("s3://federation/", f"s3://{desk.name}/")
    status, _, error = desk.call(*shlex.split(command)[1:], "--endpoint", seaweedfs.endpoint)
    seaweedfs.remove_bucket(desk.name)
    assert status == 0, error
    spec = yaml.safe_load((tmp_path / "series.yaml").read_text())["spec"]

    updates = {"tensors": spec["template"]["updates"]["tensors"]}
    series = start_series(initial, CENTERS, 2, updates=updates)
    sites = run(series, "Wrap the loop", lambda name: {"model": normalizing_model(name)})

    for name, site in sites.items():
        model = site["model"]
        assert series.update(2, name).keys() == {"head.weight", "head.bias"}
        assert torch.equal(model.head.weight, series.model(2)["head.weight"])
        assert model.bn1.running_mean.tolist() == pytest.approx([CENTERS[name]] * 4, abs=1)
        assert model.bn1.num_batches_tracked == 2 * len(site["loader"])


def test_fedprox_keeps_sites_closer_to_each_global_model(start_series):
    series = start_series(make_model(), CENTERS, 2)
    sites = run(series, "FedProx", from_first_block)

    def train(name, start, mu):
        """Train with the penalty as a term of the loss."""
        variables = from_first_block(name)
        model = variables["model"]
        model.load_state_dict(start)
        for inputs, labels in loader_of(name):
            squares = [
                (value - start[key]).square().sum() for key, value in model.named_parameters()
            ]
            model.zero_grad()
            (cross_entropy(model(inputs), labels) + mu / 2 * sum(squares)).backward()
            variables["optimizer"].step()
        return model.state_dict()

    for name, site in sites.items():
        for number in (1, 2):
            start = series.model(number - 1)
            update = series.update(number, name)
            assert distance(update, train(name, start, site["mu"])) < 1e-6
            assert distance(update, start) < 0.99 * distance(train(name, start, 0), start)
