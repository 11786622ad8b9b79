"""A site recovers from damage to its optimizer and local tensors, or says why it cannot."""

import tempfile
from contextlib import ExitStack, closing
from functools import partial
from math import inf, nan

import pytest
import torch
from support.e2e.waiting import wait_for
from training.live_series import PATIENCE
from training.regression import Counter, batch, distance, make_model, randomized, tensors_of
from training.trainers import BeforeStep, make_trainer, tiny_gpt2
from transformers.trainer_pt_utils import LayerWiseDummyOptimizer

from gradsharding._site.in_process.offer import Offer
from gradsharding._site.training.ranks import Ranks
from gradsharding._site.training.reset import CarriedState
from gradsharding.errors import SettingsError
from gradsharding.training import Site, federate

LOCAL_NORM = {"tensors": {"exclude": ["1.*"]}}
assert_equal = partial(torch.testing.assert_close, rtol=0, atol=0)


def normalized_model():
    model = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.BatchNorm1d(3))
    return randomized(model, "initial")


def step(model, optimizer, scale=1.0):
    inputs, targets = batch("north", 0)
    torch.nn.functional.mse_loss(model(inputs * scale), targets).backward()
    optimizer.step()
    optimizer.zero_grad()


def warnings_with(words, caplog):
    records = [record for record in caplog.records if record.levelname == "WARNING"]
    return [record.message for record in records if words in record.message]


@pytest.fixture
def loader():
    """Return a maker of functions that load a fixed global model as a site does, without a store."""
    with ExitStack() as stack:

        def make(model, optimizer, local=(), is_secure=False):
            carried = stack.enter_context(closing(CarriedState(model, optimizer, None, Ranks())))
            tensors = tensors_of(model)
            shared = {name: tensors[name] for name in tensors if not name.startswith(local)}

            def load(reset_state=False, **fields):
                offer = Offer(1, 9, None, reset_state, False, "model", "update", **fields)
                carried.confirm()
                carried.before_load(offer)
                model.load_state_dict(shared, strict=False)
                carried.after_load(offer, shared, is_secure=is_secure)

            load()
            return load

        yield make


@pytest.mark.parametrize("overlap", [False, True])
def test_updates_count_again_after_a_nan_batch(start_series, caplog, overlap):
    series = start_series(
        normalized_model(), ["north", "south"], 2, updates=LOCAL_NORM | {"minCount": 1}
    )

    def take_part(name):
        model = normalized_model()
        optimizer = torch.optim.Adam(model.parameters(), lr=0.01)
        with Site(model, optimizer=optimizer, overlap=overlap, **series.arguments(name)) as site:
            for current in site.rounds():
                for _ in range(5):
                    step(model, optimizer, nan if (name, current.number) == ("north", 1) else 1.0)
                    current.should_stop()
                site.submit(num_examples=1)
        return tensors_of(model)

    final = series.run_sites(take_part)["north"]

    assert all(tensor.isfinite().all() for tensor in final.values())
    change = series.update(2, "north")["0.weight"] - series.model(1)["0.weight"]
    assert 0.005 < change.abs().max() < 0.1
    assert len(warnings_with("optimizer's state", caplog)) == 1
    assert len(warnings_with("all local tensors", caplog)) == 1


def test_variance_is_finite_again_after_the_series_goes_back(start_series, caplog):
    series = start_series(normalized_model(), ["north"], 4, updates=LOCAL_NORM)
    model = normalized_model()
    optimizer = torch.optim.Adagrad(model.parameters())
    starts = {}

    with Site(model, optimizer=optimizer, **series.arguments("north")) as site:
        for current in site.rounds():
            starts[current.number] = tensors_of(model[1])
            step(model, optimizer)
            if current.number == 2:
                model[0].weight.data *= 1e25
            if current.number == 3:
                assert model[1].running_var.isinf().all()
                series.change(discardedRounds=[2])
                wait_for("the restart", current.should_stop, PATIENCE)
            site.submit(num_examples=1)

    for name in ("running_var", "running_mean", "weight", "bias"):
        assert_equal(starts[4][name], starts[3][name])
    assert len(warnings_with("discarded models", caplog)) == 1


OPTIMIZERS = {
    "Adam": torch.optim.Adam,
    "Adagrad": partial(torch.optim.Adagrad, initial_accumulator_value=0.1, lr_decay=0.5),
    "RMSprop": torch.optim.RMSprop,
    "SGD": partial(torch.optim.SGD, momentum=0.9),
}


@pytest.mark.parametrize("is_wrapped", [False, True])
@pytest.mark.parametrize("cause", ["NaN", "reset"])
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_optimizer_steps_like_a_new_one(loader, caplog, name, cause, is_wrapped):
    model = make_model()
    optimizer = OPTIMIZERS[name](model.parameters())
    if is_wrapped:
        optimizer = pytest.importorskip("accelerate").Accelerator(cpu=True).prepare(optimizer)
    load = loader(model, optimizer)
    step(model, optimizer)
    expected = tensors_of(model)
    for _ in range(2):
        step(model, optimizer, nan if cause == "NaN" else 1.0)
        load(reset_state=cause == "reset")
        step(model, optimizer)
        assert_equal(tensors_of(model), expected)
    assert len(warnings_with("optimizer", caplog)) == (cause == "NaN")


@pytest.mark.parametrize("is_secure", [False, True])
def test_infinite_moment_is_discarded_although_the_update_was_finite(loader, is_secure):
    model = Counter()
    optimizer = torch.optim.Adam(model.parameters())
    load = loader(model, optimizer, is_secure=is_secure)
    model(1e200).backward()
    optimizer.step()
    assert model.value.isfinite().all()
    load()
    assert not optimizer.state
    assert model.value.grad is None


def test_estimated_step_size_is_reset_with_the_state(loader):
    """D-Adaptation is not installed, so this optimizer has only its settings."""
    model = Counter()
    optimizer = torch.optim.Optimizer(model.parameters(), {"d": 1e-6, "growth_rate": inf, "lr": 1})
    load = loader(model, optimizer)
    [group] = optimizer.param_groups
    group.update(d=0.1, numerator_weighted=3.0, lr=0.5)
    load(reset_state=True)
    assert (group["d"], group.get("numerator_weighted"), group["lr"]) == (1e-6, None, 0.5)


def test_healthy_site_keeps_its_state_and_only_reports_a_tensor_outside(loader, caplog):
    model = normalized_model()
    norm = model[1]
    norm.register_buffer("mask", torch.tensor([0.0, -inf]))
    norm.register_buffer("edges", torch.eye(2).to_sparse())
    norm.register_buffer("growing", torch.zeros(1))
    norm.register_buffer("narrow", torch.ones(2).to(torch.float8_e4m3fn))
    temperature = torch.nn.Parameter(torch.ones(3))
    optimizer = torch.optim.Adam([*model.parameters(), temperature])
    load = loader(model, optimizer, local="1.")
    step(model, optimizer)
    norm.mask += 1
    norm.growing = torch.ones(4)
    trained = norm.running_var.clone()
    load()
    assert_equal(norm.running_var, trained)
    assert optimizer.state
    (message,) = caplog.messages
    assert "outside the model" in message


@pytest.mark.parametrize("is_secure", [False, True])
def test_constant_local_tensors_cause_no_warning(loader, caplog, is_secure):
    model = normalized_model().eval()
    model[1].requires_grad_(False)
    load = loader(model, None, local="1.", is_secure=is_secure)
    step(model, torch.optim.SGD(model.parameters()))
    load(reset_state=True, restart_round=3)
    assert not caplog.messages


def test_site_without_an_optimizer_asks_for_it_after_a_nan(loader, caplog):
    model = make_model()
    optimizer = torch.optim.Adam(model.parameters())
    load = loader(model, None)
    for _ in range(2):
        step(model, optimizer, nan)
        load()
    assert len(warnings_with("optimizer=", caplog)) == 1


def test_ruined_checkpoint_is_reported(loader, caplog):
    model = normalized_model()
    model[1].running_var.fill_(inf)
    loader(model, None, local="1.")()
    assert len(warnings_with("'1.running_var'", caplog)) == 1


def test_only_a_secure_site_needs_the_temporary_folder(loader, caplog, monkeypatch, tmp_path):
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path / "missing"))
    loader(normalized_model(), None, local="1.")()
    assert len(warnings_with("TMPDIR", caplog)) == 1
    with pytest.raises(FileNotFoundError):
        loader(normalized_model(), None, local="1.", is_secure=True)


@pytest.mark.parametrize("is_partial", [False, True])
def test_master_weights_are_reported_once(loader, caplog, is_partial):
    model = make_model(dtype=torch.bfloat16)
    masters = [parameter.detach().float() for parameter in model[0].parameters()]
    direct = list(model[2].parameters()) if is_partial else []
    loader(model, torch.optim.SGD(masters + direct))()
    assert len(warnings_with("master weights", caplog)) == 1


def test_layerwise_optimizers_are_found_behind_their_placeholder(loader, caplog):
    model = Counter()
    inner = torch.optim.Adam(model.parameters())
    load = loader(model, LayerWiseDummyOptimizer({model.value: inner}))
    model(1.0).backward()
    inner.step()
    load(reset_state=True)
    assert not inner.state
    assert not caplog.messages


def test_trainer_trains_again_after_its_moments_overflow(start_series, tmp_path, caplog):
    def overflow(number):
        if number == 2:
            for state in trainer.optimizer.state.values():
                state["sum"].fill_(inf)

    series = start_series(tiny_gpt2(), ["north"], 2)
    trainer = make_trainer(tmp_path, max_steps=4, optim="adagrad", callbacks=[BeforeStep(overflow)])
    federate(trainer, steps=2, **series.arguments("north"))
    trainer.train()
    assert distance(series.model(2), series.model(1)) > 1e-3
    assert len(warnings_with("optimizer", caplog)) == 1


def test_federate_rejects_an_optimizer_with_its_own_weights(tmp_path):
    trainer = make_trainer(tmp_path)
    trainer.optimizer = pytest.importorskip("timm.optim").MADGRAD(trainer.model.parameters())
    with pytest.raises(SettingsError, match="MADGRAD"):
        federate(trainer, "north.json", steps=2)
