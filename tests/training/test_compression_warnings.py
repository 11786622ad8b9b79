"""``Site`` and ``federate`` log a warning about compression once, and finish the series."""

import torch
from training.trainers import BeforeStep, make_trainer, tiny_gpt2

from gradsharding.training import Site, federate


def with_variances(model):
    model.register_buffer("variances", torch.ones(4096))
    return model


def measure(model):
    generator = torch.Generator().manual_seed(0)
    model.variances.copy_(torch.randn(4096, generator=generator) ** 2)


def assert_warned_once(caplog):
    [record] = [record for record in caplog.records if "NegativeValues" in record.message]
    assert record.levelname == "WARNING"
    assert "'variances'" in record.message


def test_site_warns_once(start_series, caplog):
    model = with_variances(torch.nn.Linear(1, 1))
    series = start_series(model, ["north"], 2, compression="Int1")
    with Site(model, **series.arguments("north")) as site:
        for _ in site.rounds():
            measure(model)
            site.submit(num_examples=1)
    assert series.model(2)["variances"].min() < 0
    assert_warned_once(caplog)


def test_federate_warns_once(start_series, tmp_path, caplog):
    model = with_variances(tiny_gpt2())
    series = start_series(model, ["north"], 2, compression="Int1")
    callbacks = [BeforeStep(lambda _step: measure(model))]
    trainer = make_trainer(tmp_path, model, max_steps=2, callbacks=callbacks)
    federate(trainer, steps=1, **series.arguments("north"))
    trainer.train()
    assert series.model(2)["variances"].min() < 0
    assert_warned_once(caplog)
