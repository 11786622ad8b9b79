"""``Site`` and ``federate`` tell the coordinator why they have ended."""

import errno

import pytest
import torch
from training.regression import make_model
from training.trainers import BeforeStep, make_trainer, tiny_gpt2

from gradsharding._shared.documents.status_notice import SiteState, status_key
from gradsharding.errors import UpdateError
from gradsharding.training import Site, federate

ENDINGS = [
    (ValueError("patient 7"), SiteState.FAILED),
    (torch.OutOfMemoryError("CUDA out of memory"), SiteState.OUT_OF_MEMORY),
    (OSError(errno.ENOSPC, "No space left on device"), SiteState.DISK_FULL),
    (KeyboardInterrupt(), SiteState.STOPPED),
]


def notice(series, number=1):
    return series.bucket.get(status_key(f"sites/{number}/updates/", "north"))


def test_site_reports_each_end(start_series):
    series = start_series(make_model(), ["north"], 1)

    def train(step):
        with Site(make_model(), **series.arguments("north")) as site:
            next(site.rounds())
            step(site)

    for error, state in ENDINGS:

        def fail(_site, error=error):
            raise error

        with pytest.raises(type(error)):
            train(fail)
        assert notice(series) == state.body

    with pytest.raises(UpdateError):
        train(lambda site: site.submit(num_examples=-1))
    assert notice(series) == SiteState.INVALID_UPDATE.body
    train(lambda _site: None)
    assert notice(series) == SiteState.STOPPED.body


def test_federate_reports_each_end(start_series, tmp_path):
    series = start_series(tiny_gpt2(), ["north"], 1)
    for error, state in ENDINGS:

        def fail(_step, error=error):
            raise error

        trainer = make_trainer(tmp_path, callbacks=[BeforeStep(fail)])
        federate(trainer, steps=1, **series.arguments("north"))
        with pytest.raises(type(error)):
            trainer.train()
        assert notice(series) == state.body


def test_site_that_finishes_reports_nothing(start_series):
    series = start_series(make_model(), ["north"], 2)
    with Site(make_model(), **series.arguments("north")) as site:
        for _ in site.rounds():
            site.submit(num_examples=1)
    bodies = {notice(series, number) for number in (1, 2, 3)}
    assert bodies <= {None, SiteState.STARTED.body, SiteState.UPLOADING.body}  # on a slow machine
