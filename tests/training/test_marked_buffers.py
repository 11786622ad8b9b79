"""Models whose buffers no name gives away train as in a plain loop that steps only parameters."""

import json
import uuid
from pathlib import Path

import pytest
import torch
from safetensors import safe_open
from safetensors.torch import load, load_file
from sklearn.datasets import load_digits
from support.sweeps import soak
from torch import nn
from torch.nn.utils import prune
from training.live_series import PATIENCE, in_thread

from gradsharding import sdk
from gradsharding._site.federation.secure.identity_file import create_identity
from gradsharding._tools.session.resources import read_series
from gradsharding.cli import main
from gradsharding.formats.metadata.buffers import BUFFERS
from gradsharding.torch import save_update
from gradsharding.training import Site, federate
from gradsharding.trials import simulate

SITES = ("north", "south", "west")
METHODS = {
    "FedAdam": {"serverLearningRate": 0.03, "beta1": 0.9, "beta2": 0.99, "tau": 0.001},
    "FedAvgM": {"serverLearningRate": 0.7, "serverMomentum": 0.9, "nesterov": True},  # DiLoCo
}
DILOCO = {"method": "FedAvgM", **METHODS["FedAvgM"]}
DIGITS = load_digits()
PIXELS = torch.tensor(DIGITS.data / 16)
LABELS = torch.tensor(DIGITS.target)
HELD_OUT = 297


class Normalizer(nn.Module):
    def __init__(self):
        super().__init__()
        self.register_buffer("_mean", torch.zeros(64))
        self.register_buffer("_var", torch.ones(64))

    def forward(self, pixels):
        if self.training:
            self._mean.lerp_(pixels.mean(dim=0), 0.3)
            self._var.lerp_(pixels.var(dim=0), 0.3)
        return (pixels - self._mean) / (self._var + 0.01).sqrt()


def network(kind):
    """Return the same model every time. Threads share the global generator, so it is not used."""
    layers = nn.Sequential(nn.Linear(64, 32), nn.ReLU(), nn.Linear(32, 10))
    generator = torch.Generator().manual_seed(0)
    for parameter in layers.parameters():
        nn.init.normal_(parameter, std=0.1, generator=generator)
    if kind == "pruned":
        return nn.Sequential(prune.identity(layers[0], "weight"), *layers[1:]).double()
    return nn.Sequential(Normalizer(), *layers).double()


def train(model, index, number):
    """Train a site for one round. A pruned network loses another tenth of its weights."""
    rows = torch.arange(HELD_OUT + index, len(LABELS), len(SITES))
    if hasattr(model[0], "weight_mask"):
        sizes = model[0].weight_orig.detach().abs()
        model[0].weight_mask.copy_(sizes > sizes.quantile(0.1 * number))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    model.train()
    for batch in rows.split(50):
        optimizer.zero_grad()
        nn.functional.cross_entropy(model(PIXELS[batch]), LABELS[batch]).backward()
        optimizer.step()


def plain_loop(kind, method, rounds):
    """Average the buffers, and give the parameters to the server optimizer."""
    server = network(kind)
    options = METHODS[method]
    moments = {name: (0, 0) for name, _ in server.named_parameters()}
    for number in range(1, rounds + 1):
        sites = [network(kind) for _ in SITES]
        for index, site in enumerate(sites):
            site.load_state_dict(server.state_dict())
            train(site, index, number)
        for name, tensor in server.state_dict().items():
            step = sum(site.state_dict()[name] for site in sites) / len(sites) - tensor
            if name in moments:
                first, second = moments[name]
                if method == "FedAdam":
                    first = 0.9 * first + 0.1 * step
                    second = 0.99 * second + 0.01 * step**2
                    step = first / (second.sqrt() + options["tau"])
                else:
                    first = 0.9 * first + step
                    step = step + 0.9 * first
                moments[name] = (first, second)
                step = options["serverLearningRate"] * step
            tensor += step
    return dict(server.state_dict())


def assert_matches(found, kind, method, rounds, tolerance=1e-6):
    torch.testing.assert_close(found, plain_loop(kind, method, rounds), rtol=0, atol=tolerance)
    model = network(kind).eval()
    model.load_state_dict(found)
    accuracy = (model(PIXELS[:HELD_OUT]).argmax(dim=1) == LABELS[:HELD_OUT]).double().mean()
    print(f"{kind}, {method}, {rounds} rounds: accuracy {accuracy:.1%}")


def trial(folder, initial, kind, method, rounds, **options):
    def train_site(weights, site):
        model = network(kind)
        model.load_state_dict({name: torch.tensor(array) for name, array in weights.items()})
        train(model, site.index, site.round)
        return model.state_dict(), 1, {}

    options |= {"method": method, "parameters": METHODS[method], "rounds": rounds, "resume": True}
    result = simulate(
        initial, train=train_site, sites=SITES, workers=0, directory=folder, **options
    )
    return load_file(result.model)


def cases(quick):
    """Return the three models for two rounds and for six. All but one are left to ``soak``."""
    models = [("normalized", "FedAdam"), ("normalized", "FedAvgM"), ("pruned", "FedAvgM")]
    every = [(*model, rounds) for model in models for rounds in (2, 6)]
    return [case if case == quick else soak(*case) for case in every]


@pytest.mark.parametrize(("kind", "method", "rounds"), cases(("normalized", "FedAdam", 2)))
def test_trial_of_a_module_matches_the_plain_loop(tmp_path, caplog, kind, method, rounds):
    found = trial(tmp_path / "trial", network(kind), kind, method, rounds)

    assert_matches(found, kind, method, rounds)
    assert "buffers" not in caplog.text


@pytest.mark.soak
def test_trial_of_a_state_dict_keeps_its_roles_for_a_module(tmp_path):
    folder = tmp_path / "trial"
    trial(folder, network("pruned").state_dict(), "pruned", "FedAvgM", 1)
    found = trial(folder, network("pruned"), "pruned", "FedAvgM", 2)

    assert read_series(folder / "series.yaml").round(1, None).aggregation.buffers is None
    assert found["0.weight_mask"].min() < 0


@pytest.fixture
def bucket(seaweedfs, monkeypatch, tmp_path):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", seaweedfs.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", seaweedfs.secret_key)
    monkeypatch.setenv("AWS_ENDPOINT_URL", seaweedfs.endpoint)
    monkeypatch.chdir(tmp_path)
    bucket = seaweedfs.create_bucket(f"buffers-{uuid.uuid4().hex[:12]}")
    yield bucket
    seaweedfs.remove_bucket(bucket.name)


def series_with_sites(bucket, kind, method, rounds, *, secure=False):
    """Run ``init``, the series and its sites. Return the last model, and all rounds' warnings."""
    save_update(network(kind), "initial.safetensors", num_examples=None)
    members = list(SITES)
    options = ["--method", method, "--rounds", str(rounds), "--min-clients", "3"]
    for name, value in METHODS[method].items():
        options += ["--parameter", f"{name}={json.dumps(value)}"]
    if secure:
        members = [f"{name}={create_identity(Path(f'{name}.key')).public_key}" for name in SITES]
        options.append("--secure")
    target = f"s3://{bucket.name}/digits/"
    assert not main(
        ["init", "initial.safetensors", target, "--members", ",".join(members), *options]
    )
    roster = read_series(Path("series.yaml")).roster

    def take_part(index, name):
        model = network(kind)
        keys = {"identity": f"{name}.key", "roster": roster.fingerprint} if secure else {}
        with Site(model, urls=f"{name}.json", state_dir=name, **keys) as site:
            for current in site.rounds():
                train(model, index, current.number)
                site.submit(num_examples=1)

    for name in SITES:
        sdk.invite("series.yaml", name, output=f"{name}.json")
    sites = [in_thread(take_part, index, name) for index, name in enumerate(SITES)]
    results = []
    sdk.run_series("series.yaml", on_round=results.append)
    for site in sites:
        site.result(PATIENCE)
    model = load(bucket.get(f"digits/{rounds}/model.safetensors"))
    return model, [warning for result in results for warning in result.warnings]


@pytest.mark.parametrize(("kind", "method", "rounds"), cases(("pruned", "FedAvgM", 2)))
def test_series_from_init_matches_the_plain_loop(bucket, kind, method, rounds):
    found, warnings = series_with_sites(bucket, kind, method, rounds)

    assert_matches(found, kind, method, rounds)
    assert warnings == []


@pytest.mark.soak
def test_secure_series_matches_the_plain_loop(bucket):
    found, warnings = series_with_sites(bucket, "normalized", "FedAvgM", 2, secure=True)

    assert_matches(found, "normalized", "FedAvgM", 2, tolerance=1e-4)
    assert warnings == []


def test_federate_marks_buffers_and_only_the_first_round_warns(start_series, tmp_path):
    from training.trainers import header_of, make_trainer, tiny_gpt2  # imports transformers

    def with_buffer():
        model = tiny_gpt2()
        model.register_buffer("load", torch.ones(4))
        return model

    series = start_series(with_buffer(), ["north"], 2, aggregation={"method": "FedAdam"})
    trainer = make_trainer(tmp_path, with_buffer(), max_steps=2)
    federate(trainer, steps=1, **series.arguments("north"))
    trainer.train()
    series.wait()

    assert header_of(series, 1)[BUFFERS] == '["load"]'
    (warning,), later = (result.warnings for result in series.results)
    assert (warning.code, later) == ("BuffersUnmatched", ())
    assert warning.message.endswith("'load'")


def mark_of(source, folder, **options):
    path = save_update(source, folder / "update.safetensors", num_examples=1, **options)
    with safe_open(path, "pt") as file:
        return json.loads(file.metadata().get(BUFFERS, "null"))


def test_mark_is_written_only_if_names_leave_a_doubt(tmp_path):
    usual = nn.Sequential(nn.Conv2d(1, 2, 3), nn.BatchNorm2d(2), nn.LSTM(2, 2))
    usual.register_buffer("cache", torch.ones(2), persistent=False)
    usual.register_buffer("count", torch.tensor(0))
    assert mark_of(usual, tmp_path) is None
    assert mark_of(network("pruned"), tmp_path) == ["*.weight_mask"]
    assert mark_of(network("pruned"), tmp_path, exclude=["0.*"]) is None
    assert mark_of(network("pruned").state_dict(), tmp_path) is None
    assert mark_of(nn.DataParallel(network("normalized")), tmp_path) == ["*._mean", "*._var"]


def test_frozen_and_aliased_parameters_are_no_buffers(tmp_path):
    model = nn.Linear(2, 2).requires_grad_(False)
    model.temperature = nn.Parameter(torch.ones(1))
    model.register_buffer("alias", model.weight.detach())
    assert mark_of(model, tmp_path) == []


@pytest.mark.parametrize("others", [[], ["*.weight_mask"]], ids=["alone", "beside-buffers"])
def test_frozen_statistics_of_a_codebook_are_marked(tmp_path, others):
    model = network("pruned") if others else nn.Linear(2, 2)
    model.cluster_size = nn.Parameter(torch.ones(4), requires_grad=False)
    model.embed_avg = nn.Parameter(torch.ones(4, 2), requires_grad=False)
    model.ema_rate = nn.Parameter(torch.ones(1))  # trained, despite its name
    assert mark_of(model, tmp_path) == [*others, "cluster_size", "embed_avg"]


def test_frozen_parameter_leaves_the_mark_of_real_buffers(tmp_path):
    model = network("pruned")
    model.temperature = nn.Parameter(torch.ones(1), requires_grad=False)
    assert mark_of(model, tmp_path) == ["*.weight_mask"]


def test_wrapper_need_not_take_remove_duplicate(tmp_path):
    class Wrapper(nn.Sequential):
        def named_buffers(self, prefix="", recurse=True):
            return super().named_buffers(prefix, recurse)

    assert mark_of(Wrapper(network("pruned")), tmp_path) == ["*.weight_mask"]


def test_buffer_is_found_if_the_state_dict_copies_it(tmp_path):
    def copy_all(_module, state, _prefix, _metadata):
        state.update({name: tensor.clone() for name, tensor in state.items()})

    model = network("pruned")
    model._register_state_dict_hook(copy_all)
    assert mark_of(model, tmp_path) == ["*.weight_mask"]
