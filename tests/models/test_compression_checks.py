"""Networks that learn with Int1 get no warning about it."""

import logging

import pytest
import torch
from models import healthy
from support.compression.closed_loop import run

ROUNDS = {"cnn": 40, "relu_mlp": 100, "lora": 8, "minilm": 8, "distilgpt2": 8}


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("name", ROUNDS)
def test_healthy_network_learns_without_a_warning(name, tmp_path, caplog):
    caplog.set_level(logging.DEBUG, "gradsharding.client")
    torch.manual_seed(0)
    workload = getattr(healthy, name)()
    outcome = run(workload, "int1", ROUNDS[name], tmp_path)
    assert outcome.score > workload.score(workload.initial) + 0.1
    assert outcome.warnings == []
    assert "skipped a check" not in caplog.text
