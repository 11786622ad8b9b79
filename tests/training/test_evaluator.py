"""A PyTorch site with the role Evaluator."""

import pytest
import torch

from gradsharding.errors import SettingsError
from gradsharding.training import Site


def test_evaluator_scores_every_model_after_the_rounds_are_over(start_series):
    initial = {"weight": torch.zeros(1, 1), "bias": torch.zeros(1)}
    options = {
        "evaluators": ["lab"],
        "evaluation": {},
        "updates": {"tensors": {"exclude": ["bias"]}},
    }
    model = torch.nn.Linear(1, 1)
    series = start_series(initial, ["north"], 2, **options)
    with pytest.raises(SettingsError, match="has the role Evaluator"):
        next(Site(model, **series.arguments("lab")).rounds())
    with pytest.raises(SettingsError, match="rounds wait for this one"):
        next(Site(model, **series.arguments("north")).models())
    with Site(model, **series.arguments("north")) as site:
        for _ in site.rounds():
            assert not site.wants_evaluation
            model.weight.data += 1
            site.submit(num_examples=1)
    numbers = []
    with Site(model, **series.arguments("lab")) as site:
        for number in site.models():
            numbers.append(number)
            site.submit_evaluation({"value": model.weight + model.bias})
    series.wait()
    values = [series.evaluation(number, "lab").metrics["value"] for number in numbers]
    assert numbers == [0, 1, 2]
    assert values == [0, 1, 2]
