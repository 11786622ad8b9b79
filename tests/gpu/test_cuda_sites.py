"""What only a real GPU shows about sites."""

import json
import sys
from contextlib import closing
from functools import partial

import pytest
import torch
import transformers
from safetensors.torch import load_file, save_file

from gradsharding._site.in_process.offer import Offer
from gradsharding._site.training.ranks import Ranks
from gradsharding._site.training.reset import CarriedState
from gradsharding.torch import load_aggregate, save_update

# The tests also step outside a graph.
pytestmark = pytest.mark.filterwarnings("ignore:This instance was constructed with capturable")

EXPERTS = """
import json, torch
from gradsharding.training import Site

model = torch.nn.ParameterDict({"experts": torch.zeros(2, 4096, 8192)}).cuda()
optimizer = torch.optim.AdamW(model.parameters(), lr=0.01, weight_decay=0, fused=True)
model["experts"].grad = torch.ones_like(model["experts"])
optimizer.step()
training = torch.cuda.memory_allocated()
torch.cuda.reset_peak_memory_stats()
with Site(model, optimizer=optimizer) as site:
    for _ in site.rounds():
        site.submit_evaluation({"loss": 1.0})
        optimizer.step()
        site.submit(num_examples=1)
    site.submit_evaluation({"loss": 1.0})
with open("extra.json", "w") as file:
    json.dump(torch.cuda.max_memory_allocated() - training, file)
"""


def test_site_needs_little_memory_beside_stacked_experts(desk):
    (desk.folder / "experts.py").write_text(EXPERTS)
    save_file({"experts": torch.ones(2, 4096, 8192)}, desk.folder / "initial.safetensors")
    options = ["--sites", "1", "--rounds", "2", "--evaluation", "--gpus", "0"]
    desk.simulate("initial.safetensors", *options, "--script", f"{sys.executable} experts.py")
    assert json.loads((desk.folder / "extra.json").read_text()) <= 64 << 20
    final = load_file(desk.folder / "trial/model.safetensors")["experts"]
    assert (final - 0.98).abs().max() < 1e-4


def test_experts_are_converted_outside_the_gpu(tmp_path):
    """transformers fuses the experts that its files keep apart."""
    sizes = {"hidden_size": 1024, "intermediate_size": 4096, "num_local_experts": 4}
    config = transformers.MixtralConfig(vocab_size=8, num_hidden_layers=1, **sizes)
    model = transformers.MixtralForCausalLM(config)
    model.save_pretrained(tmp_path)
    model.cuda()
    before = torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    load_aggregate(model, tmp_path)
    update = save_update(model, tmp_path / "update.safetensors", num_examples=1)
    assert torch.cuda.max_memory_allocated() - before <= 64 << 20
    torch.testing.assert_close(load_file(update), load_file(tmp_path / "model.safetensors"))


@pytest.mark.parametrize("is_secure", [False, True])
@pytest.mark.parametrize("captures_step", [True, False])
@pytest.mark.parametrize(
    "create",
    [
        partial(torch.optim.AdamW, capturable=True),
        partial(torch.optim.NAdam, capturable=True),
        partial(torch.optim.SGD, momentum=0.9),
    ],
    ids=["AdamW", "NAdam", "SGD"],
)
def test_graph_steps_like_a_new_optimizer_after_a_nan(create, captures_step, is_secure):
    model, fresh = (torch.nn.ParameterDict({"w": torch.ones(3)}).cuda() for _ in range(2))
    optimizer, fresh_optimizer = (create(each.parameters(), lr=0.1) for each in (model, fresh))
    inputs = torch.ones(3, device="cuda")

    def backward(module):
        module.zero_grad()
        (module["w"] * inputs).square().sum().backward()

    warmup = torch.cuda.Stream()
    warmup.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(warmup):
        backward(model)
        optimizer.step()
    torch.cuda.current_stream().wait_stream(warmup)
    graph = torch.cuda.CUDAGraph()
    with torch.cuda.graph(graph):
        backward(model)
        if captures_step:
            optimizer.step()

    with closing(CarriedState(model, optimizer, None, Ranks())) as carried:
        for number, value in enumerate([torch.nan, 1.0], start=1):
            # A secure site resets after any round that it has not completed.
            offer = Offer(number, 9, None, is_secure, False, "model", "update")
            carried.before_load(offer)
            model["w"].data.fill_(1)
            carried.after_load(offer, ["w"], is_secure=is_secure)
            inputs.fill_(value)
            for _ in range(3):
                graph.replay()
                if not captures_step:
                    optimizer.step()

    for _ in range(3):
        backward(fresh)
        fresh_optimizer.step()
    torch.testing.assert_close(model["w"], fresh["w"])
