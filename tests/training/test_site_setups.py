"""The setups that ``Site`` rejects before it contacts a series."""

import pytest
import torch
import torch.distributed as dist
from torch.distributed.fsdp import FullyShardedDataParallel
from training.regression import Counter

from gradsharding._site.training.setups import check_optimizer
from gradsharding.errors import SettingsError
from gradsharding.training import Site


def test_deepspeed_is_rejected_by_name():
    """DeepSpeed is not installed, so these have only the marks by which it is recognized."""
    engine = type("DeepSpeedEngine", (Counter,), {"__module__": "deepspeed.runtime.engine"})
    partitioned = Counter()
    partitioned.value.ds_id = 0
    for model in (engine(), partitioned):
        with pytest.raises(SettingsError, match="DeepSpeed"):
            Site(model, "north.json")


@pytest.mark.filterwarnings("ignore::UserWarning", "ignore::FutureWarning")
def test_fsdp1_is_rejected_by_name(monkeypatch):
    monkeypatch.setenv("GLOO_SOCKET_IFNAME", "lo")
    dist.init_process_group("gloo", store=dist.HashStore(), rank=0, world_size=1)
    try:
        wrapped = FullyShardedDataParallel(Counter(), device_id=torch.device("cpu"))
        for model in (wrapped, wrapped.module):
            with pytest.raises(SettingsError, match="FSDP1"):
                Site(model, "north.json")
    finally:
        dist.destroy_process_group()


def accelerated(optimizer):
    accelerate = pytest.importorskip("accelerate")
    return accelerate.Accelerator(cpu=True).prepare(optimizer)


@pytest.mark.parametrize("name", ["Lookahead", "MADGRAD"])
def test_optimizer_with_its_own_weights_is_rejected_inside_a_wrapper_too(name):
    library = pytest.importorskip("timm.optim")
    model = Counter()
    argument = torch.optim.SGD(model.parameters()) if name == "Lookahead" else model.parameters()
    optimizer = getattr(library, name)(argument)
    for given in (optimizer, accelerated(optimizer)):
        with pytest.raises(SettingsError, match=name):
            Site(model, "north.json", optimizer=given)


def test_madgrad_without_momentum_has_no_copy():
    check_optimizer(pytest.importorskip("timm.optim").MADGRAD(Counter().parameters(), momentum=0))


@pytest.mark.parametrize("name", ["AdamWScheduleFree", "ScheduleFreeSGD", "CPUOffloadOptimizer"])
def test_subclass_of_such_an_optimizer_is_rejected_by_name(name):
    """These are not installed, or need a GPU, so they have only their names."""
    subclass = type("Tuned", (type(name, (torch.optim.SGD,), {}),), {})
    model = Counter()
    with pytest.raises(SettingsError, match="Tuned"):
        Site(model, "north.json", optimizer=subclass(model.parameters()))


def test_overlap_is_rejected_with_a_roster_from_the_environment(monkeypatch):
    monkeypatch.setenv("GRADSHARDING_ROSTER", "0" * 32)
    with pytest.raises(SettingsError, match="secure aggregation"):
        Site(Counter(), "north.json", overlap=True)


def test_site_without_a_series_names_the_variable(monkeypatch):
    monkeypatch.delenv("GRADSHARDING_INVITATION", raising=False)
    with pytest.raises(SettingsError, match="GRADSHARDING_INVITATION"):
        Site(Counter())
