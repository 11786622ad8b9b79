"""A pretrained ResNet-18, whose BatchNorm statistics are not parameters."""

import pytest
import timm
import torch
from models import reference, resnet
from models.server import warning_codes
from models.training import digits, trained
from support.soak_cases import soak_except
from timm.models._hub import save_for_hf

from gradsharding.torch import load_aggregate, save_update
from gradsharding_reducer.methods import METHODS, built_in

FLOAT_METHODS = [name for name, one in built_in().items() if one.takes("F32")]
DILOCO = {"method": "FedAvgM", "nesterov": True, "serverLearningRate": 0.7, "serverMomentum": 0.9}
PARAMETERS = {
    "FedTrimmedAvg": {"beta": 0.2},
    "Krum": {"byzantine": 1},
    "MultiKrum": {"byzantine": 1, "keep": 4},
    "Bulyan": {"byzantine": 1},
    "FedAvgM": {"serverLearningRate": 1.0, "serverMomentum": 0.9},
    "FedAdagrad": {"serverLearningRate": 0.005},
    "FedAdam": {"serverLearningRate": 0.01},
    "FedYogi": {"serverLearningRate": 0.01},
}


def loss(model, batch=slice(None, None, 4)):
    images, labels = digits(32)
    return torch.nn.functional.cross_entropy(model(images[batch]), labels[batch])


class Clients:
    """Clients that have trained one model and uploaded it, as weights or as deltas."""

    def __init__(self, initial, count, server, folder, *, lr, contents):
        self.initial, self.server, self.prefix = initial.eval(), server, f"{folder.name}/"
        self.base = initial.state_dict()
        self.floats = [name for name, one in self.base.items() if one.is_floating_point()]
        self.parameters = [name for name, _ in initial.named_parameters()]
        self.statistics = sorted(set(self.floats) - set(self.parameters))
        self.examples = [40 + 4 * client for client in range(count)]
        save_for_hf(initial, folder / "base", safe_serialization=True)
        server.copy(folder / "base", f"{self.prefix}base/")
        self.states = []
        for client, examples in enumerate(self.examples):
            batches = 64 * client + torch.arange(256).view(16, 16) % examples
            model = trained(
                initial, lambda model, step, at=batches: loss(model, at[step]), 16, lr=lr
            )
            self.states.append(model.state_dict())
            for content in contents:
                base = folder / "base/model.safetensors" if content == "Deltas" else None
                file = save_update(
                    model, folder / "update.safetensors", num_examples=examples, as_delta=base
                )
                server.upload(file, f"{self.prefix}{content}/{client}.safetensors")

    def aggregate(self, settings, content="Weights"):
        """Run a round, and return its result and the model as timm loads it."""
        method, count = METHODS[settings["method"]], len(self.states)
        aggregation, output = dict(settings), {"configFrom": f"{self.prefix}base/"}
        if method.needs_base or "clipping" in settings:
            aggregation["base"] = {"key": f"{self.prefix}base/model.safetensors"}
        if not method.takes_weights:
            aggregation["weighting"] = "Uniform"
        updates = {"maxCount": count} | ({"content": content} if "base" in aggregation else {})
        result, folder = self.server.aggregate(
            f"{self.prefix}{content}/", count, aggregation=aggregation, updates=updates, **output
        )
        assert not result.rejected
        assert not result.excluded
        return result, timm.create_model(f"local-dir:{folder}", pretrained=True).eval()

    def changes(self, names):
        """Return each client's difference from the base as a row."""
        rows = torch.stack([reference.flatten(state, names) for state in self.states])
        return rows - reference.flatten(self.base, names)

    def expected(self, settings):
        """Compute the model of a round without noise."""
        changes = self.changes(self.floats)
        if "clipping" in settings:
            changes = reference.clipped(changes, settings["clipping"]["maxNorm"])
        change = reference.combine(changes, torch.tensor(self.examples).double(), settings)
        steps = reference.unflatten(change, self.base, self.floats)
        if METHODS[settings["method"]].needs_base:
            steps |= {
                name: reference.server_step(steps[name], settings) for name in self.parameters
            }
        return reference.with_state(
            self.initial, {name: self.base[name] + step for name, step in steps.items()}
        )

    @torch.no_grad()
    def check(self, model, settings):
        """Check that a model runs and computes what the reference does. Return the fall in loss."""
        assert smallest_variance(model) > 0
        images = digits(32)[0][::16]
        torch.testing.assert_close(
            model(images), self.expected(settings)(images), rtol=1e-3, atol=1e-3
        )
        return improvement(self.initial, model)


@torch.no_grad()
def improvement(initial, model):
    before, after = loss(initial).item(), loss(model).item()
    print(f"loss {before:.3f} -> {after:.3f}")
    return before - after


def smallest_variance(model):
    return min(one.min() for name, one in model.named_buffers() if name.endswith("running_var"))


@pytest.fixture(scope="module")
def pretrained():
    return resnet.full()


@pytest.fixture(scope="module")
def clients(pretrained, server, tmp_path_factory):
    """Seven clients, as Bulyan needs. Their model keeps the first two pretrained stages."""
    return Clients(
        resnet.reduced(pretrained),
        7,
        server,
        tmp_path_factory.mktemp("reduced"),
        lr=1e-3,
        contents=["Weights", "Deltas"],
    )


@pytest.mark.parametrize("method", soak_except(FLOAT_METHODS, "FedAvg", "FedMedian", "MultiKrum"))
def test_method_improves_model(clients, method):
    settings = {"method": method, **PARAMETERS.get(method, {})}
    result, model = clients.aggregate(settings)
    assert clients.check(model, settings) > 0
    assert warning_codes(result) == ({"StatisticsInNorms"} if METHODS[method].chooses else set())


def test_diloco_improves_full_model(pretrained, server, tmp_path_factory):
    clients = Clients(
        pretrained, 2, server, tmp_path_factory.mktemp("full"), lr=3e-3, contents=["Deltas"]
    )
    result, model = clients.aggregate(DILOCO, "Deltas")
    assert clients.check(model, DILOCO) > 0
    assert sorted(result.manifest["buffers"]["tensors"]) == clients.statistics


@pytest.mark.parametrize("content", soak_except(["Weights", "Deltas"], "Weights"))
def test_diloco_improves_model(clients, content):
    _, model = clients.aggregate(DILOCO, content)
    assert clients.check(model, DILOCO) > 0
    assert model.bn1.num_batches_tracked == clients.states[0]["bn1.num_batches_tracked"]


def test_stepping_statistics_breaks_model(clients):
    """Show that this model and data need the special handling of statistics."""
    _, model = clients.aggregate(DILOCO | {"buffers": []})
    assert smallest_variance(model) < 0
    assert loss(model).isnan()


def test_fedadam_defaults_keep_model_finite(clients):
    """The default rate is too large for fine-tuning, so the loss need not fall."""
    _, model = clients.aggregate({"method": "FedAdam"})
    clients.check(model, {"method": "FedAdam"})


@pytest.mark.parametrize("method", [{"method": "FedAvg"}, DILOCO], ids=["FedAvg", "DiLoCo"])
def test_clipping_improves_model(clients, method):
    norms = clients.changes(clients.floats).norm(dim=1).sort().values
    settings = method | {"clipping": {"maxNorm": norms[2:4].mean().item()}}
    result, model = clients.aggregate(settings)
    assert sum(row["factor"] < 1 for row in result.manifest["participants"]) == 4
    assert clients.check(model, settings) > 0
    assert warning_codes(result) == {"StatisticsInNorms"}


def test_noise_leaves_statistics_unchanged(clients):
    changes = clients.changes(clients.parameters)
    max_norm, multiplier = changes.norm(dim=1).median().item(), 0.001
    result, model = clients.aggregate(
        {
            "method": "FedAvg",
            "weighting": "Uniform",
            "clipping": {"maxNorm": max_norm},
            "noise": {"multiplier": multiplier, "secretName": "noise"},
        }
    )
    state = model.state_dict()
    assert all(torch.equal(state[name], clients.base[name]) for name in clients.statistics)
    exact = reference.flatten(clients.base, clients.parameters) + reference.clipped(
        changes, max_norm
    ).mean(dim=0)
    noise = reference.flatten(state, clients.parameters) - exact
    assert noise.std().item() == pytest.approx(multiplier * max_norm / len(changes), rel=0.01)
    noiseless = reference.with_state(
        clients.initial, reference.unflatten(exact, state, clients.parameters)
    )
    assert loss(model).isfinite()
    # The base's statistics do not fit the trained weights, so compare using those of the batch.
    assert loss(model.train()).item() == pytest.approx(loss(noiseless.train()).item(), rel=0.02)
    assert improvement(reference.with_state(clients.initial, {}).train(), model) > 0
    assert warning_codes(result) == {"StatisticsNotUpdated"}


def test_mean_of_deltas_applies_to_model(clients):
    """Without a base, the output is a delta that each client adds to its model."""
    _, folder = clients.server.aggregate(f"{clients.prefix}Deltas/", 7)
    model = reference.with_state(clients.initial, {})
    load_aggregate(model, folder / "model.safetensors", as_delta=True)
    assert clients.check(model, {"method": "FedAvg"}) > 0
    assert model.bn1.num_batches_tracked == clients.states[0]["bn1.num_batches_tracked"]
