"""The script of a site's ranks under ``torchrun``. It runs the tasks that a test leaves for it.

Each rank works in a folder of its own, and cannot open another rank's files, as if it ran on
another node. Only rank 0 has the invitation.
"""

import json
import os
import signal
import sys
import tempfile
from itertools import count
from pathlib import Path
from unittest import mock

import torch
import torch.distributed as dist
from support.e2e.waiting import wait_for
from support.pretend_gpu import PretendGpu
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor
from torch.nn.parallel import DistributedDataParallel
from training import regression
from training.regression import Counter, Learner, make_model

from gradsharding._site.training.ranks import join_ranks
from gradsharding.errors import GradsShardingError, UpdateError
from gradsharding.training import Site

PATIENCE = 600


def wait_for_file(name):
    wait_for(name, Path(name).exists, PATIENCE, every=0.05)


def save(value, name):
    torch.save(value, "partial")
    Path("partial").rename(name)


def sharded(model):
    mesh = init_device_mesh("cpu", (dist.get_world_size(),))
    for layer in model.children():
        if isinstance(layer, torch.nn.Linear):
            fully_shard(layer, mesh=mesh)
    return fully_shard(model, mesh=mesh)


def whole(model):
    """Return copies of the model's tensors, gathered from all ranks."""
    if isinstance(model, DistributedDataParallel):
        model = model.module
    return {
        name: (tensor.full_tensor() if isinstance(tensor, DTensor) else tensor).clone()
        for name, tensor in model.state_dict().items()
    }


def train(name, invitation, wrapper, dtype, hang_in=None):
    """Take part in a series. Return the model at the start of each round, and at the end.

    In the round ``hang_in``, save a checkpoint, take a step, and wait to be killed.
    """
    wrap = {"fsdp": sharded, "ddp": DistributedDataParallel}[wrapper]
    model = wrap(make_model(name, getattr(torch, dtype)))
    learner = Learner(model, name, dist.get_rank(), dist.get_world_size())
    loaded = []
    with Site(model, invitation, optimizer=learner.optimizer, scheduler=learner.scheduler) as site:
        for current in site.rounds():
            loaded.append(whole(model))
            if current.number == hang_in:
                save(learner.state_dict(), "checkpoint.pt")
                learner.step()
                Path("hanging").touch()
                wait_for_file("never")
            learner.train(site, current)
    return [*loaded, whole(model)]


def overlap(name, invitation):
    """Count in a series of two rounds. Return the values after each step of round 2, and the end.

    South holds back its first update until the file ``go`` exists.
    """
    model = sharded(Counter())
    increment = {"north": 1.0, "south": 1025.0}[name]
    values = []
    with Site(model, invitation, overlap=True) as site:
        for current in site.rounds():
            regression.count(model, increment)
            if current.number == 1 and name == "south":
                wait_for_file("go")
            if current.number == 2 and name == "north":
                values = count_until_merged(model, current, increment)
            site.submit(num_examples=1)
    return {"values": values, "final": whole(model)}


def count_until_merged(model, current, increment):
    """Return this rank's own shard after each step, up to the one that adds more than a step."""
    values = [model.value.to_local().clone()]

    def step():
        regression.count(model, increment)
        current.should_stop()
        values.append(model.value.to_local().clone())
        Path("training").touch()
        return (values[-1] != values[-2] + increment).any()

    wait_for("the merge", step, PATIENCE, every=0.05)
    return values


def end_early(name, invitation, failing_rank=None, rank_0_skips_a_call=False):
    """Train in round 1 until something ends the site. Return that error's type and message.

    The model is not wrapped, so only the site can tell a rank about another one.
    """
    assert name == "north"
    try:
        with Site(Counter(), invitation) as site:
            for current in site.rounds():
                Path("stepping").touch()
                if dist.get_rank() == failing_rank:
                    raise ValueError("the batch is corrupt")
                if rank_0_skips_a_call and dist.get_rank() == 0:
                    site.submit(num_examples=1)
                wait_for("an error", current.should_stop, PATIENCE, every=0.05)
    except Exception as error:  # noqa: BLE001 - the test checks it
        return [type(error).__name__, str(error)]
    return None


def lose_rank(name, invitation):
    """Kill rank 1 in round 1, while rank 0 steps. Return rank 0's error."""
    # torchrun would end rank 0 at once, but a launcher on another node would not.
    signal.signal(signal.SIGTERM, signal.SIG_IGN)
    if dist.get_rank() == 0:
        return end_early(name, invitation)
    with Site(Counter(), invitation) as site:
        for current in site.rounds():
            current.should_stop()
            os.kill(os.getpid(), signal.SIGKILL)
    return None


def leave_after_submit(name, invitation):
    """Close an overlapping site whose upload fails. Return the error's type and message."""
    assert name == "north"
    try:
        with Site(Counter(), invitation, overlap=True) as site:
            next(site.rounds())
            site.submit(num_examples=None)  # the series needs a weight
    except UpdateError as error:
        return [type(error).__name__, str(error)]
    return None


def recover(name, invitation):
    """Put a NaN into rank 1's shards. Return the size of Adam's state and the head at each start."""
    model = sharded(make_model())
    learner = Learner(model, name, dist.get_rank(), dist.get_world_size())
    starts = []
    with Site(model, invitation, optimizer=learner.optimizer) as site:
        for current in site.rounds():
            starts.append([len(learner.optimizer.state), whole(model[2])])
            learner.train(site, current)
            if dist.get_rank() == 1:
                model[2].bias.detach().to_local().fill_(torch.nan)
                learner.optimizer.state[model[2].bias]["exp_avg"].to_local().fill_(torch.nan)
    return starts


def train_on_gpus(name, invitation, gpu_ranks):
    """Take part in a series. Return the final model, and each broadcast's group, device and size."""
    broadcast = dist.broadcast
    routes = []

    def record(tensor, source, group):
        group_name = "default" if group is dist.group.WORLD else "own"
        routes.append((group_name, tensor.device.type, tensor.nbytes))
        broadcast(tensor, source, group)

    model = make_model(name)
    with PretendGpu() as gpu, mock.patch.object(dist, "broadcast", record):
        if dist.get_rank() in gpu_ranks:
            gpu.place(model)
        with Site(model, invitation, overlap=True) as site:
            for current in site.rounds():
                model[0].weight.data += 1
                current.should_stop()
                site.submit(num_examples=1)
    return {"final": whole(model), "routes": routes}


def fail_to_read(device, **_):
    """Share values that rank 0 cannot read. Return the error's type and message."""

    def read():
        raise UpdateError("the file has changed")

    ranks = join_ranks()
    try:
        with PretendGpu():
            ranks.meet([torch.zeros(1, device=device)])
            ranks.share(read, (3,), torch.float32)
    except GradsShardingError as error:
        ranks.close(error)
        return [type(error).__name__, str(error)]
    return None


def isolate(rank):
    """Enter this rank's folder, and reject any attempt to open a file in another rank's."""
    own = Path(f"rank-{rank}").absolute()
    others = tuple(f"{folder}/" for folder in own.parent.glob("rank-*") if folder != own)
    os.chdir(own)
    for variable in ("HOME", "TMPDIR", "XDG_CACHE_HOME", "XDG_STATE_HOME"):
        os.environ[variable] = str(own)
    tempfile.tempdir = str(own)

    def check(event, arguments):
        if event == "open" and str(arguments[0]).startswith(others):
            raise AssertionError(f"rank {rank} opened {arguments[0]}")

    sys.addaudithook(check)


def main():
    dist.init_process_group("gloo")
    isolate(dist.get_rank())
    for number in count(1):
        wait_for_file(f"task-{number}.json")
        task = json.loads(Path(f"task-{number}.json").read_text())
        function = globals()[task.pop("function")]
        save(function(**task), f"result-{number}.pt")


if __name__ == "__main__":
    main()
