"""FSDP2 cases that test_torch.py runs on two gloo ranks, connected through loopback."""

import os
import sys
import time
from datetime import timedelta
from unittest import mock

import safetensors.torch
import torch
from cases import memory_below, process_figure, rejected, run_cases, same
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import checkpoint_wrapper
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, Partial, Replicate, Shard, distribute_tensor
from torch.distributed.tensor.placement_types import _StridedShard

from gradsharding.errors import ModelWarning
from gradsharding.torch import load_aggregate, save_update


def network(seed):
    """Has tied weights, uneven shards, and shards that are empty on the second rank."""
    torch.manual_seed(seed)
    layers = [torch.nn.Linear(3, 3), torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3)]
    layers[1].weight = layers[0].weight
    return torch.nn.Sequential(*layers, torch.nn.Linear(3, 1), torch.nn.Linear(1, 1)).eval()


def sharded(seed):
    model = network(seed)
    mesh = torch.distributed.init_device_mesh("cpu", (2,))
    model[3] = fully_shard(checkpoint_wrapper(model[3]), mesh=mesh)
    return fully_shard(model, mesh=mesh)


def own(folder, name):
    return folder / f"{name}-{torch.distributed.get_rank()}.safetensors"


def case_update_equals_that_of_the_unsharded_model(folder):
    expected = save_update(network(1), own(folder, "plain"), num_examples=1).read_bytes()
    for path in (folder / "shared.safetensors", own(folder, "sharded")):
        assert save_update(sharded(1), path, num_examples=1).read_bytes() == expected


def case_loaded_model_computes_the_same(folder):
    model, plain, inputs = sharded(1), network(2), torch.ones(2, 3)
    base = save_update(plain, own(folder, "base"), num_examples=1)
    with torch.no_grad():
        model(inputs)  # leaves the root's parameters gathered
        load_aggregate(model, base)
        assert torch.equal(model(inputs), plain(inputs))
        for parameter in plain.parameters():
            parameter += 0.25
        delta = save_update(plain, own(folder, "delta"), num_examples=1, as_delta=base)
        load_aggregate(model, delta, as_delta=True)
        torch.testing.assert_close(model(inputs), plain(inputs))
    ours = save_update(model, folder / "delta.safetensors", num_examples=1, as_delta=base)
    torch.testing.assert_close(*map(safetensors.torch.load_file, (ours, delta)))


def case_encoded_delta_equals_that_of_the_unsharded_model(folder):
    def wide(seed):
        torch.manual_seed(seed)
        return torch.nn.Sequential(torch.nn.Linear(65, 65), torch.nn.Linear(65, 65))

    base = save_update(wide(0), own(folder, "base"), num_examples=1)
    options = {"num_examples": 1, "as_delta": base, "encoding": "int4"}
    expected = save_update(wide(1), own(folder, "plain"), **options).read_bytes()
    model = fully_shard(wide(1), mesh=torch.distributed.init_device_mesh("cpu", (2,)))
    assert save_update(model, folder / "shared.safetensors", **options).read_bytes() == expected
    model[0].weight.data.to_local().fill_(torch.nan)
    rejected("not finite", save_update, model, folder / "shared.safetensors", **options)


def case_write_failure_reaches_every_rank(folder):
    model = sharded(1)
    rejected("is a folder", save_update, model, folder, num_examples=1)
    file = save_update(model, folder / "u.safetensors", num_examples=1, include="3.*")
    same(safetensors.torch.load_file(file), network(1)[3].state_dict(prefix="3."))


def case_other_replica_waits_for_the_writer_outside_collectives(folder):
    mesh = torch.distributed.init_device_mesh("cpu", (2, 1), mesh_dim_names=("replica", "shard"))
    model = fully_shard(network(1), mesh=mesh)
    waiting = folder / "waiting"
    replace = os.replace

    def replace_once_the_other_sleeps(*paths):
        until = time.monotonic() + 120
        while not waiting.exists():
            assert time.monotonic() < until, "the other replica waits in a collective"
            time.sleep(0.01)
        replace(*paths)

    if torch.distributed.get_rank() == 0:
        patch = mock.patch("os.replace", side_effect=replace_once_the_other_sleeps)
    else:
        patch = mock.patch("time.sleep", side_effect=lambda _: waiting.touch())
    with patch as patched:
        file = save_update(model, folder / "u.safetensors", num_examples=1, include="3.*")
    assert patched.called
    same(safetensors.torch.load_file(file), network(1)[3].state_dict(prefix="3."))
    rejected("is a folder", save_update, model, folder, num_examples=1)


def case_every_placement_is_saved_bit_for_bit(folder):
    torch.manual_seed(0)
    values = torch.randn(5, 3)
    values[0, 0] = -0.0
    values[4, 2] = torch.nan
    plain = {}
    placed = {}
    for shape in ((2, 1), (1, 2)):
        mesh = torch.distributed.init_device_mesh("cpu", shape)
        for layout in (
            (Shard(0), Shard(1)),
            (Replicate(), Shard(0)),
            (_StridedShard(0, split_factor=2), Replicate()),
        ):
            for dtype in (torch.float32, torch.bfloat16, torch.bool):
                name = f"t{len(plain)}"
                plain[name] = values.to(dtype, copy=True)
                placed[name] = distribute_tensor(plain[name], mesh, layout, src_data_rank=None)
    plain["scalar"] = torch.tensor(2.5)
    placed["scalar"] = distribute_tensor(plain["scalar"], mesh, (Replicate(), Replicate()))
    plain["sum"] = torch.full((3,), 2.0)
    placed["sum"] = DTensor.from_local(torch.ones(3), mesh, (Replicate(), Partial()))
    expected = save_update(plain, own(folder, "plain"), num_examples=1).read_bytes()
    assert save_update(placed, folder / "u.safetensors", num_examples=1).read_bytes() == expected


def case_irregular_shard_is_rejected(folder):
    mesh = torch.distributed.init_device_mesh("cpu", (2,))
    local = torch.zeros(1 + 2 * torch.distributed.get_rank())
    model = torch.nn.Module()
    model.register_buffer("a", torch.zeros(1))
    model.register_buffer("b", DTensor.from_local(local, mesh, [Shard(0)], shape=(4,), stride=(1,)))
    file = save_update({"a": torch.ones(1), "b": torch.ones(4)}, own(folder, "u"), num_examples=1)
    rejected(r"shape \[4\].*imply \[2\]", load_aggregate, model, file)
    assert model.a == 0


def case_no_rank_holds_a_whole_tensor(folder):
    mesh = torch.distributed.init_device_mesh("cpu", (2,))
    rows = torch.arange(8191.0).unsqueeze(1)
    values = rows + torch.arange(4096.0) / 4
    base = folder / "base.safetensors"
    if torch.distributed.get_rank() == 0:
        save_update({"weight": values}, base, num_examples=1)
    torch.distributed.barrier()
    for shard in (Shard(0), Shard(1)):
        model = torch.nn.Linear(4096, 8191, bias=False, device="meta")
        fully_shard(model, mesh=mesh, shard_placement_fn=lambda _, shard=shard: shard)
        local = model.to_empty(device="cpu").weight.detach().to_local().zero_()
        before = bytes_read()
        with memory_below(values.nbytes // 2):
            load_aggregate(model, base)
        assert bytes_read() - before < 0.6 * values.nbytes
        assert local.equal(values.chunk(2, shard.dim)[torch.distributed.get_rank()])
        local *= 2
        with memory_below(values.nbytes * 3 // 4):
            delta = save_update(model, folder / "d.safetensors", num_examples=1, as_delta=base)
        assert safetensors.torch.load_file(delta)["weight"].equal(values)
    torch.distributed.barrier()
    base.unlink(missing_ok=True)
    delta.unlink(missing_ok=True)


def bytes_read():
    return process_figure("io", "rchar") if sys.platform == "linux" else 0


def case_ddp_saves_on_every_rank_or_on_one(folder):
    model = torch.nn.parallel.DistributedDataParallel(network(1))
    expected = network(1).state_dict()
    del expected["1.weight"]
    for _ in range(20):
        torch.distributed.barrier()
        file = save_update(model, folder / "all.safetensors", num_examples=1)
        same(safetensors.torch.load_file(file), expected)
    if torch.distributed.get_rank() == 1:
        save_update(model, folder / "one.safetensors", num_examples=1)
    torch.distributed.barrier()
    assert {path.name for path in folder.iterdir()} == {"all.safetensors", "one.safetensors"}


def main(rank):
    torch.set_num_threads(1)
    os.environ["GLOO_SOCKET_IFNAME"] = "lo0" if sys.platform == "darwin" else "lo"
    torch.distributed.init_process_group(
        "gloo", f"file://{sys.argv[1]}/ranks", timedelta(seconds=600), world_size=2, rank=rank
    )
    run_cases(globals(), strict=ModelWarning, report=rank == 0)
    torch.distributed.destroy_process_group()


if __name__ == "__main__":
    # Forking saves each rank the import of torch.
    torch.multiprocessing.start_processes(main, nprocs=2, start_method="fork")
