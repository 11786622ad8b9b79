"""Short series whose sites are single processes, here threads of the test."""

import copy
import threading

import pytest
import torch
from support.e2e.waiting import wait_for
from training.live_series import PATIENCE, in_thread
from training.regression import (
    DILOCO,
    EXAMPLES,
    STEPS,
    Counter,
    Learner,
    assert_outer_steps,
    count,
    distance,
    make_model,
    randomized,
    simulate,
    tensors_of,
)

from gradsharding.training import Site

SITES = ("north", "south")


def train(series, models):
    """Train each site's model to the end. Return, by site, its tensors at each round's start."""

    def take_part(name):
        learner = Learner(models[name], name)
        state = {"optimizer": learner.optimizer, "scheduler": learner.scheduler}
        loaded = []
        with Site(learner.model, **state, **series.arguments(name)) as site:
            for current in site.rounds():
                loaded.append(tensors_of(learner.model))
                learner.train(site, current)
        return loaded

    loaded = series.run_sites(take_part)
    assert series.wait().succeeded
    return loaded


@pytest.mark.skipif(torch.__version__ < "2.10", reason="it cannot compile on Python 3.14")
def test_compiled_model_follows_the_global_models_without_recompiling(start_series):
    graphs = []

    def eager(graph, _inputs):
        graphs.append(graph)
        return graph.forward

    initial = make_model(dtype=torch.float64)
    # One site only: while a thread compiles, optimizers in other threads compute differently.
    series = start_series(initial, ["north"], 2, aggregation=DILOCO)
    model = make_model("north", torch.float64)
    train(series, {"north": torch.compile(model, backend=eager)})

    assert len(graphs) == 1
    assert distance(model.state_dict(), simulate(initial, ["north"], 2, DILOCO)[-1]) < 1e-10


def test_lora_sites_exchange_only_the_adapter(start_series):
    import peft

    def with_adapter(seed):
        config = peft.LoraConfig(r=2, target_modules=["0", "2"])
        model = peft.get_peft_model(randomized(make_model(), "base"), config)
        base = {name: tensor for name, tensor in tensors_of(model).items() if "lora_" not in name}
        randomized(model, seed).load_state_dict(base, strict=False)
        return model

    initial = with_adapter("initial")
    adapter = peft.get_peft_model_state_dict(initial)
    series = start_series(adapter, SITES, 2)
    models = {name: with_adapter(name) for name in SITES}
    train(series, models)

    assert_outer_steps(series, 2)
    expected = simulate(initial, SITES, 2)[-1]
    for name, model in models.items():
        assert series.update(2, name).keys() == adapter.keys()
        assert distance(peft.get_peft_model_state_dict(model), series.model(2)) == 0
        assert distance(model.state_dict(), expected) < 1e-5


@pytest.mark.parametrize(("compression", "ratio"), [("Int8", 3), ("Int1", 28)])
def test_compressed_sites_follow_uncompressed_training(start_series, compression, ratio):
    def wide_model(seed):
        """Small tensors would not be quantized."""
        layers = [torch.nn.Linear(4, 2048), torch.nn.Tanh(), torch.nn.Linear(2048, 3)]
        return randomized(torch.nn.Sequential(*layers), seed)

    initial = wide_model("initial")
    series = start_series(initial, SITES, 3, compression=compression)
    models = {name: wide_model(name) for name in SITES}
    loaded = train(series, models)

    stored = [series.model(number) for number in range(4)]
    for name, model in models.items():
        torch.testing.assert_close([*loaded[name], model.state_dict()], stored, rtol=0, atol=0)
        assert series.update(3, name)["0.weight"].nbytes < stored[0]["0.weight"].nbytes / ratio
    start = stored[0]["0.weight"]
    if compression == "Int1":  # its error is large, but nearly orthogonal to the exact step
        exact = simulate(initial, SITES, 1)[-1]["0.weight"] - start
        step = stored[1]["0.weight"] - start
        assert 0.8 < (step * exact).sum() / exact.square().sum() < 1.2
    else:
        expected = simulate(initial, SITES, 3)[-1]["0.weight"]
        error = (stored[-1]["0.weight"] - expected).norm()
        assert 0 < error < 0.05 * (expected - start).norm()


def test_late_update_counts_in_the_next_round(start_series):
    late = {"lateUpdates": {"maxStaleness": 1}, "updates": {"minCount": 1}}
    series = start_series(Counter(), SITES, 3, **late)
    models = {name: Counter() for name in SITES}
    south_has_started = threading.Event()

    def take_part(name):
        numbers = []
        with Site(models[name], **series.arguments(name)) as site:
            for current in site.rounds():
                numbers.append(current.number)
                count(models[name], {"north": 1.0, "south": 5.0}[name])
                if name == "south":
                    south_has_started.set()
                    wait_for("the end of round 1", lambda: series.results, PATIENCE)
                site.submit(num_examples=1)
        return numbers

    sites = in_thread(series.run_sites, take_part)
    wait_for("north's update", lambda: series.has_update(1, "north") or sites.done(), PATIENCE)
    assert south_has_started.wait(PATIENCE)
    series.end_round()

    assert sites.result(PATIENCE) == {"north": [1, 2, 3], "south": [1, 3]}
    assert [series.model(number)["value"][0] for number in (1, 2, 3)] == [1, 4, 7]
    for model in models.values():
        assert distance(model.state_dict(), series.model(3)) == 0


@pytest.mark.parametrize("aggregation", [None, {"method": "FedAvgM"}], ids=["omitted", "copied"])
def test_local_head_keeps_its_training(start_series, aggregation):
    """Without a base, a round's output omits the head. With one, it has the initial head."""
    excluded = {"tensors": {"exclude": ["2.*"]}}
    initial = make_model(dtype=torch.float64)
    series = start_series(initial, SITES, 3, aggregation=aggregation, updates=excluded)
    models = {name: copy.deepcopy(initial) for name in SITES}
    train(series, models)

    learners = [Learner(copy.deepcopy(initial), name) for name in SITES]
    for _ in range(3):
        for learner in learners:
            for _ in range(STEPS):
                learner.step()
        average_first_layer(learners)
    for learner in learners:
        assert series.update(3, learner.site).keys() == {"0.weight", "0.bias"}
        assert distance(models[learner.site].state_dict(), learner.model.state_dict()) < 1e-10
    assert distance(models["north"][2].state_dict(), models["south"][2].state_dict()) > 1e-2


def average_first_layer(learners):
    total = sum(EXAMPLES[learner.site] for learner in learners)
    mean = {"weight": 0, "bias": 0}
    for learner in learners:
        for name, tensor in learner.model[0].state_dict().items():
            mean[name] += EXAMPLES[learner.site] / total * tensor
    for learner in learners:
        learner.model[0].load_state_dict(mean)


def test_three_secure_sites_match_plain_pytorch(start_series):
    initial = make_model()
    series = start_series(initial, EXAMPLES, 2, secure=True)
    models = {name: make_model(name) for name in EXAMPLES}
    train(series, models)

    expected = simulate(initial, EXAMPLES, 2, weights=dict.fromkeys(EXAMPLES, 1))[-1]
    assert distance(series.model(2), expected) < 1e-5
    for name, model in models.items():
        assert distance(model.state_dict(), series.model(2)) == 0
        assert not any(tensor.is_floating_point() for tensor in series.update(2, name).values())
