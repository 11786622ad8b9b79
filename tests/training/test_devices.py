"""Tensors must be on the right device, which these tests check without a GPU."""

import peft
import pytest
import safetensors.torch
import torch
import torch.distributed as dist
from support.pretend_gpu import GPU, Misplaced, PretendGpu
from torch.distributed.device_mesh import DeviceMesh
from torch.distributed.tensor import DTensor, Shard
from torch.testing._internal.distributed.fake_pg import FakeStore
from training.regression import EXAMPLES, distance, generator, randomized

from gradsharding._site.pytorch.sharded import gathered_rows
from gradsharding._site.training.ranks import transfer_device
from gradsharding.torch import load_aggregate, save_update
from gradsharding.training import Site

WIDTH = 65
"""Large enough for a weight to be quantized."""
LOCAL_NORM = {"tensors": {"exclude": ["1.*"]}}


def network(seed="initial", dtype=torch.float32):
    """Return a model with frozen weights, statistics and an integer."""
    frozen = torch.nn.Linear(WIDTH, WIDTH).requires_grad_(False)
    model = torch.nn.Sequential(frozen, torch.nn.BatchNorm1d(WIDTH), torch.nn.Linear(WIDTH, WIDTH))
    return randomized(model, seed).to(dtype)


def train_on_gpu(series, name, model, **options):
    """Take one step per round."""
    with PretendGpu() as gpu:
        gpu.place(model)
        optimizer = torch.optim.Adam(model.parameters(), foreach=False)
        inputs = torch.randn(8, WIDTH, generator=generator(name)).to(next(model.parameters()))
        with Site(model, optimizer=optimizer, **options, **series.arguments(name)) as site:
            for current in site.rounds():
                optimizer.zero_grad()
                loss = model(inputs).square().mean()
                loss.backward()
                optimizer.step()
                current.should_stop()
                site.submit(num_examples=8, metrics={"loss": loss})
        assert all(tensor.is_cuda for tensor in model.state_dict().values())


@pytest.mark.parametrize(
    "mistake",
    [
        lambda tensor: tensor + torch.ones(2),
        lambda tensor: tensor.equal(tensor.cpu()),
        lambda tensor: torch.zeros(()).add_(tensor.sum()),
        lambda tensor: torch.ones(2)[tensor > 0],
        lambda tensor: tensor[1:].clone().numpy(),
        lambda tensor: tensor.double(),
    ],
)
def test_pretend_gpu_rejects_what_works_only_on_the_cpu(mistake):
    with PretendGpu():
        tensor = torch.ones(2, device=GPU)
        mistake(tensor.cpu())
        with pytest.raises(Misplaced):
            mistake(tensor)


@pytest.mark.parametrize("encoding", [None, "int8"])
def test_updates_are_saved_from_a_gpu_and_loaded_into_it(tmp_path, encoding):
    base = save_update(network(), tmp_path / "base.safetensors", num_examples=1)
    options = {"num_examples": 1, "as_delta": base, "encoding": encoding}
    expected = save_update(network("trained"), tmp_path / "cpu.safetensors", **options)
    with PretendGpu() as gpu:
        model = gpu.place(network("trained"))
        delta = save_update(model, tmp_path / "gpu.safetensors", **options)
        load_aggregate(model, base)
        load_aggregate(model, delta, as_delta=True)
    assert delta.read_bytes() == expected.read_bytes()
    assert distance(model.state_dict(), network("trained").state_dict()) < 0.01


@pytest.mark.parametrize(
    ("overlap", "changes"),
    [
        (False, {"aggregation": {"method": "FedAdam"}, "updates": LOCAL_NORM}),
        (True, {"compression": "Int8"}),
        (True, {"compression": "Int1"}),
    ],
    ids=["FedAdam", "overlap-Int8", "overlap-Int1"],
)
def test_bf16_site_trains_on_a_gpu(start_series, overlap, changes):
    series = start_series(network(), ["north"], 2, **changes)
    model = network("north", torch.bfloat16)
    series.run_sites(lambda name: train_on_gpu(series, name, model, overlap=overlap))
    assert model[2].weight.equal(series.model(2)["2.weight"].bfloat16())


def test_adapter_trains_on_a_gpu(start_series, tmp_path):
    model = peft.get_peft_model(network(), peft.LoraConfig(target_modules=["2"]))
    model.eval()  # the adapter does not include the statistics
    model.save_pretrained(tmp_path)
    adapter = safetensors.torch.load_file(tmp_path / "adapter_model.safetensors")
    series = start_series(adapter, ["north"], 2)
    series.run_sites(lambda name: train_on_gpu(series, name, model))
    assert distance(peft.get_peft_model_state_dict(model), series.model(2)) == 0


def test_secure_site_undoes_a_round_on_a_gpu(start_series):
    series = start_series(network(), EXAMPLES, 1, secure=True, updates=LOCAL_NORM)
    with PretendGpu() as gpu:
        model = gpu.place(network())
        with Site(model, **series.arguments("north")) as site:
            next(site.rounds())
            model(torch.ones(8, WIDTH, device=GPU))
            assert model[1].running_mean.any()
    assert distance(model.state_dict(), network().state_dict()) == 0


@pytest.fixture
def meta_mesh():
    """Two ranks whose collectives do nothing. The meta device stands for their GPUs."""
    dist.init_process_group("cpu:fake,meta:fake", store=FakeStore(), rank=0, world_size=2)
    yield DeviceMesh("meta", [0, 1])
    dist.destroy_process_group()


@pytest.mark.parametrize("shard_device", ["meta", "cpu"], ids=["resident", "offloaded"])
def test_collectives_use_the_device_of_the_mesh(meta_mesh, monkeypatch, shard_device):
    spec = DTensor.from_local(torch.ones(2, 3), meta_mesh, [Shard(0)])._spec
    tensor = DTensor(torch.ones(2, 3, device=shard_device), spec, requires_grad=False)
    reduced = []
    monkeypatch.setattr(dist, "all_reduce", lambda data, **_: reduced.append(data.device.type))
    list(gathered_rows(tensor))
    assert reduced == ["meta"]
    assert transfer_device([torch.ones(1), tensor]).type == "meta"


@pytest.mark.usefixtures("meta_mesh")
def test_device_without_a_backend_is_filled_through_the_cpu():
    with PretendGpu():
        assert transfer_device([torch.ones(1, device=GPU)]).type == "cpu"
