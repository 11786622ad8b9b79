"""Cases that test_torch.py runs in the PyTorch environment: every function named ``case_*``."""

import copy
import itertools
import os
import resource
import sys
import warnings
from unittest.mock import ANY

import numpy as np
import safetensors.torch
import torch
from cases import memory_below, metadata, process_figure, rejected, run_cases, same, warned

from gradsharding._site.model_files.writing import TensorToWrite, header_for
from gradsharding.numpy import save_update as save_arrays
from gradsharding.torch import load_aggregate, save_update


class Tied(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.embedding = torch.nn.Embedding(5, 4)
        self.head = torch.nn.Linear(4, 5, bias=False)
        self.head.weight = self.embedding.weight
        self.norm = torch.nn.BatchNorm1d(4)


def case_metrics_accept_tensors(folder):
    metrics = {"loss": torch.tensor(0.25, dtype=torch.bfloat16, requires_grad=True)}
    path = save_update(Tied(), folder / "a.safetensors", num_examples=1, metrics=metrics)
    assert metadata(path)["gradsharding.metrics"] == '{"loss":0.25}'


def case_every_dtype_and_memory_layout(folder):
    base = torch.arange(24).reshape(4, 6)
    tensors = {
        str(dtype).removeprefix("torch."): base.to(dtype)
        for dtype in (
            torch.float64,
            torch.float32,
            torch.float16,
            torch.bfloat16,
            torch.int64,
            torch.int8,
            torch.uint8,
            torch.bool,
        )
    }
    tensors |= {
        "transposed": base.float().T,
        "strided": base.float()[::2, 1::2],
        "expanded": torch.ones(1, 3).expand(4, 3),
        "expanded_scalar": torch.tensor(1.5).expand(3),
        "sliced_to_one": base.float()[1:2, 3],
        "channels_last": base.float().reshape(1, 2, 3, 4).to(memory_format=torch.channels_last),
        "scalar": torch.tensor(2.5, dtype=torch.bfloat16),
        "empty": torch.ones(0, 3),
    }
    for chunk in (1, 40, 1 << 20):
        file = save_update(tensors, folder / "u.safetensors", num_examples=7, chunk_bytes=chunk)
        got = safetensors.torch.load_file(file)
        assert got.keys() == tensors.keys()
        for name, tensor in tensors.items():
            assert got[name].dtype == tensor.dtype, name
            assert torch.equal(got[name], tensor), name
    with safetensors.safe_open(file, "pt") as opened:
        assert opened.metadata() == {"format": "pt", "num_examples": "7", "gradsharding.order": ANY}


def case_tied_weights_are_saved_once_and_restored(folder):
    torch.manual_seed(1)
    model, other = Tied(), Tied()
    file = save_update(model, folder / "u.safetensors", num_examples=1)
    names = set(safetensors.torch.load_file(file))
    assert "embedding.weight" in names
    assert "head.weight" not in names
    load_aggregate(other, file)
    assert torch.equal(other.head.weight, model.head.weight)
    assert other.head.weight is other.embedding.weight


def case_tied_weights_use_the_models_first_name(folder):
    """transformers keeps the first name that the model has, and not the one that sorts first."""
    model = torch.nn.ModuleDict({"model": torch.nn.Embedding(5, 4), "head": torch.nn.Linear(4, 5)})
    model["head"].weight = model["model"].weight
    path, options = folder / "u.safetensors", {"num_examples": 1}

    def names(**more):
        return set(safetensors.torch.load_file(save_update(model, path, **options, **more)))

    assert names() == {"model.weight", "head.bias"}
    assert names(exclude=["model.*"]) == {"head.weight", "head.bias"}
    base, values = folder / "base.safetensors", dict(model.state_dict())
    for missing in ({"model.weight"}, {"head.weight"}, set()):
        held = {name: one.clone() for name, one in values.items() if name not in missing}
        safetensors.torch.save_file(held, base)
        assert names(as_delta=base) == set(held)


def case_delta_of_tied_weights_is_added_once(folder):
    model = Tied()
    base = folder / "base.safetensors"
    values = {name: one.clone() for name, one in model.state_dict().items()}
    safetensors.torch.save_file(values, base)  # has both names of what is tied
    with torch.no_grad():
        model.embedding.weight += 1
    delta = save_update(model, folder / "d.safetensors", num_examples=1, as_delta=base)
    load_aggregate(model, base)
    before = model.embedding.weight.detach().clone()
    load_aggregate(model, delta, strict=False, as_delta=True)
    assert torch.allclose(model.embedding.weight, before + 1)


def case_folder_path_is_rejected(folder):
    model = torch.nn.Linear(3, 2)
    rejected("is a folder", load_aggregate, model, folder)
    rejected("is a folder", save_update, model, folder, num_examples=1)
    assert not folder.with_name(f"{folder.name}.partial").exists()


def case_wrappers_are_stripped_both_ways(folder):
    plain = torch.nn.Sequential(torch.nn.Linear(3, 2))
    wrapped = torch.nn.DataParallel(plain)
    names = {f"_orig_mod.module.{name}": one for name, one in plain.state_dict().items()}
    for model in (plain, wrapped, names):
        file = save_update(model, folder / "u.safetensors", num_examples=1)
        assert set(safetensors.torch.load_file(file)) == {"0.weight", "0.bias"}
    safetensors.torch.save_file({name: one + 1 for name, one in names.items()}, file)
    before = plain[0].weight.clone()
    assert load_aggregate(wrapped, file) == ["0.bias", "0.weight"]
    assert torch.equal(plain[0].weight, before + 1)


def case_submodule_named_module_is_not_stripped(folder):
    model = torch.nn.ModuleDict({"module": torch.nn.Linear(3, 2), "head": torch.nn.Linear(2, 1)})
    file = save_update(model, folder / "u.safetensors", num_examples=1, include=["module.*"])
    with warned("PartialLoad", "'head.bias'"):
        assert load_aggregate(model, file, strict=False) == ["module.bias", "module.weight"]


def case_patterns(folder):
    model = Tied()
    file = save_update(
        model,
        folder / "u.safetensors",
        num_examples=1,
        include=["norm.*"],
        exclude=["*.bias", "*.num_*"],
    )
    assert set(safetensors.torch.load_file(file)) == {
        "norm.weight", "norm.running_mean", "norm.running_var",
    }  # fmt: skip
    rejected("missing.*'embedding.weight'", load_aggregate, model, file)
    with warned("PartialLoad", "3 of the model's 7 .*'embedding.weight'"):
        load_aggregate(model, file, strict=False)
    rejected("no tensors", save_update, model, file, num_examples=1, include=["no.*"])


def case_unexpected_tensors_need_non_strict_load(folder):
    """Files of the Hub hold buffers of older releases, and heads of other tasks."""
    model, file = torch.nn.Linear(3, 2), folder / "u.safetensors"
    safetensors.torch.save_file({"weight": torch.ones(2, 3), "head": torch.ones(3)}, file)
    rejected("unexpected.*'head'.*missing.*'bias'", load_aggregate, model, file)
    with warned("PartialLoad", "1 of the model's 2 .*'bias'.*'head'"):
        assert load_aggregate(model, file, strict=False) == ["weight"]
    assert torch.equal(model.weight, torch.ones(2, 3))
    safetensors.torch.save_file({**model.state_dict(), "head": torch.ones(3)}, file)
    rejected("unexpected.*'head'.*strict=False", load_aggregate, model, file)
    safetensors.torch.save_file({"head": torch.ones(3)}, file)
    rejected("unexpected.*'head'.*missing", load_aggregate, model, file, strict=False)


def case_deltas(folder):
    model = torch.nn.Linear(7, 5).to(torch.bfloat16)
    base = save_update(model, folder / "base.safetensors", num_examples=1)
    before = model.weight.detach().clone()
    with torch.no_grad():
        model.weight += 0.5
    after = model.weight.detach().clone()
    delta = save_update(
        model, folder / "d.safetensors", num_examples=1, as_delta=base, chunk_bytes=20
    )
    got = safetensors.torch.load_file(delta)
    assert torch.equal(got["weight"], after - before)
    assert not got["bias"].any()
    load_aggregate(model, base)
    assert torch.equal(model.weight, before)
    load_aggregate(model, delta, as_delta=True)
    assert torch.equal(model.weight, before + (after - before))
    other = torch.nn.Linear(7, 6)
    rejected(r"'bias'.*\[6\]", save_update, other, base, num_examples=1, as_delta=base)


def case_rejection_changes_nothing(folder):
    model, file = torch.nn.Linear(3, 2), folder / "u.safetensors"
    before = model.weight.detach().clone()
    safetensors.torch.save_file({"weight": torch.ones(2, 3), "bias": torch.ones(3)}, file)
    rejected(r"'bias'.*\[3\].*\[2\]", load_aggregate, model, file)
    safetensors.torch.save_file({"weight": torch.ones(2, 3), "more": torch.ones(3)}, file)
    rejected("unexpected.*'more'", load_aggregate, model, file)
    assert torch.equal(model.weight, before)
    old = file.read_bytes()
    rejected("num_examples is -1", save_update, model, file, num_examples=-1)
    rejected(
        "complex64.*'w'",
        save_update,
        {"w": torch.ones(2, dtype=torch.complex64)},
        file,
        num_examples=1,
    )
    rejected("'w'.*meta", save_update, {"w": torch.ones(2, device="meta")}, file, num_examples=1)
    rejected("'w'.*sparse", save_update, {"w": torch.eye(2).to_sparse()}, file, num_examples=1)
    assert file.read_bytes() == old
    assert list(folder.iterdir()) == [file]


def case_meta_model_is_rejected(folder):
    file = save_update(torch.nn.Linear(2, 1), folder / "u.safetensors", num_examples=1)
    with torch.device("meta"):
        model = torch.nn.Linear(2, 1)
    rejected("meta device", load_aggregate, model, file)


def case_fsdp_model_is_rejected(folder):
    file = save_update(torch.nn.Linear(2, 1), folder / "u.safetensors", num_examples=1)

    class FullyShardedDataParallel(torch.nn.Sequential):
        """Has only the name of the real class, which needs a process group."""

    model = FullyShardedDataParallel(torch.nn.Linear(2, 1))
    rejected("FullyShardedDataParallel", load_aggregate, model, file)


def case_content_is_marked_when_certain(folder):
    model, path = torch.nn.Linear(3, 2), folder / "u.safetensors"
    base = save_update(model, folder / "base.safetensors", num_examples=None)
    marks = {"format": "pt", "gradsharding.content": "Weights", "gradsharding.order": ANY}
    assert metadata(base) == marks
    state = model.state_dict()
    for source, options, mark in (
        (state, {}, None),
        (state, {"content": "Weights"}, "Weights"),
        (state, {"content": "Deltas"}, "Deltas"),
        (model, {"as_delta": base}, "Deltas"),
    ):
        save_update(source, path, num_examples=1, **options)
        assert metadata(path).get("gradsharding.content") == mark
    for pattern, options in (
        ("'Deltas'.*module", {"content": "Deltas"}),
        ("'Weights'.*as_delta", {"content": "Weights", "as_delta": base}),
        ("'deltas'", {"content": "deltas"}),
        ("holds Deltas", {"as_delta": path}),
        ("like", {"as_delta": base, "like": base}),
    ):
        rejected(pattern, save_update, model, path, num_examples=1, **options)
    rejected("Deltas.*as_delta=True", load_aggregate, model, path)
    rejected("Weights.*without as_delta", load_aggregate, model, base, as_delta=True)


def case_delta_has_counters_masks_and_packed_weights(folder):
    model = Tied()
    model.register_buffer("mask", torch.tensor([0.0, -torch.inf]))
    model.register_buffer("flags", torch.tensor([True, False]))
    model.packed = torch.nn.Module()
    model.packed.register_buffer("qweight", torch.full((2, 2), 0x77, dtype=torch.int32))
    model.packed.register_buffer("scales", torch.full((1, 2), 0.5))
    model.norm(torch.randn(3, 4))
    start = copy.deepcopy(model)
    base = save_update(model, folder / "base.safetensors", num_examples=1)
    model.norm(torch.randn(3, 4))
    model.flags.logical_not_()
    model.embedding.weight.data += 1
    delta = save_update(model, folder / "d.safetensors", num_examples=1, as_delta=base)
    got = safetensors.torch.load_file(delta)
    assert got.keys() == safetensors.torch.load_file(base).keys()
    assert got["norm.num_batches_tracked"] == 2
    assert got["mask"].tolist() == [0, 0]
    assert got["packed.scales"].tolist() == [[0.5, 0.5]]
    load_aggregate(start, delta, as_delta=True)
    torch.testing.assert_close(start.state_dict(), model.state_dict())


def case_unmarked_delta_is_added(folder):
    model, file = torch.nn.BatchNorm1d(2), folder / "d.safetensors"
    model.num_batches_tracked += 5
    ones = {name: torch.ones_like(one) for name, one in model.state_dict().items()}
    load_aggregate(model, save_update(ones, file, num_examples=1), as_delta=True)
    assert (model.num_batches_tracked, model.weight[0]) == (6, 2)
    save_update(ones, file, num_examples=1, exclude="num_*")
    load_aggregate(model, file, strict=False, as_delta=True)
    with warned("TensorsLeftOut", "'num_batches_tracked'"):
        save_update(model, folder / "u.safetensors", num_examples=1, as_delta=file)


def case_checkpoint_gives_its_model(folder):
    model, path = torch.nn.Linear(3, 2), folder / "u.safetensors"
    state, rest = model.state_dict(), {"loss": torch.tensor(0.5), "epoch": 3, "name": "run"}
    for key, value in (("model_state_dict", state), ("state_dict", state), ("model", model)):
        with warned("TensorsLeftOut", "'ema', 'epoch', 'loss', "):
            save_update({key: value, "ema": state, **rest}, path, num_examples=1)
        same(safetensors.torch.load_file(path), state)
    save_update({"model": state, **rest}, path, num_examples=1, exclude=["loss", "epoch"])
    save_update({"model": state, **rest}, path, num_examples=1, include="*bias")
    assert set(safetensors.torch.load_file(path)) == {"bias"}


def case_ambiguous_mapping_is_rejected(folder):
    state, loss = torch.nn.Linear(3, 2).state_dict(), torch.tensor(0.5)
    for pattern, source in (
        ("'state_dict', 'model'", {"model": state, "state_dict": state}),
        ("'critic'|'generator'", {"generator": state, "critic": state, "loss": loss}),
        ("'layers'", {"layers": [torch.ones(2)], "loss": loss}),
        ("'encoder'", {"encoder": torch.nn.Linear(1, 1), **state}),
        ("'masked'", {"masked": np.ma.masked_equal([1, 2], 2), **state}),
        ("list", [torch.ones(2)]),
        ("'0'.*string", {0: torch.ones(2)}),
    ):
        rejected(pattern, save_update, source, folder / "u.safetensors", num_examples=1)
    assert not list(folder.iterdir())


def case_values_next_to_tensors_are_written_or_named(folder):
    state, path = torch.nn.Linear(3, 2).state_dict(), folder / "u.safetensors"
    save_update({**state, "array": np.arange(3, dtype=">f4")[::-1]}, path, num_examples=1)
    assert safetensors.torch.load_file(path)["array"].tolist() == [2, 1, 0]
    with warned("TensorsLeftOut", "'optimizer', 'step'"):
        save_update({**state, "optimizer": {"m": torch.ones(2)}, "step": 3}, path, num_examples=1)
    save_update({**state, "other": {"w": torch.ones(2)}}, path, num_examples=1, exclude="other.*")

    class WithExtraState(torch.nn.Linear):
        def get_extra_state(self):
            return {"scale": torch.ones(2)}

    with warned("TensorsLeftOut", "'_extra_state'"):
        save_update(WithExtraState(3, 2), path, num_examples=1)


def case_quantized_modules_name_what_is_left_out(folder):
    with warnings.catch_warnings(action="ignore"):  # deprecated, but stored models have them
        model = torch.nn.ModuleDict(
            {
                "linear": torch.ao.nn.quantized.Linear(2, 2),
                "lstm": torch.ao.nn.quantized.dynamic.LSTM(2, 2),
            }
        )
    with warned("TensorsLeftOut", r"'linear\._packed_params.*'lstm\."):
        file = save_update(model, folder / "u.safetensors", num_examples=1)
    load_aggregate(model, file)
    model["linear"].scale = 2.0
    assert load_aggregate(model, file) == ["linear.scale", "linear.zero_point"]
    assert model["linear"].scale == 1.0


def case_untied_file_is_rejected_by_tied_model(folder):
    model, file = Tied(), folder / "u.safetensors"
    save_update({**model.state_dict(), "head.weight": torch.ones(5, 4)}, file, num_examples=1)
    rejected("'embedding.weight' and 'head.weight'", load_aggregate, model, file)
    with warned("PartialLoad", "'embedding.weight' and 'head.weight'"):
        load_aggregate(model, file, strict=False)


def case_opacus_and_checkpoint_wrappers_are_stripped(folder):
    plain, path = torch.nn.Sequential(torch.nn.Linear(3, 2)), folder / "u.safetensors"
    inner = torch.nn.ModuleDict({"_checkpoint_wrapped_module": plain[0]})
    model = torch.nn.ModuleDict({"_module": torch.nn.Sequential(inner)})
    same(safetensors.torch.load_file(save_update(model, path, num_examples=1)), plain.state_dict())
    assert load_aggregate(model, path) == ["0.bias", "0.weight"]
    save_update(model, path, num_examples=1, exclude="_module.*.bias")
    assert set(safetensors.torch.load_file(path)) == {"0.weight"}
    # A series may have begun with a model that has these names.
    safetensors.torch.save_file(model.state_dict(), path)
    load_aggregate(model, path)
    same(safetensors.torch.load_file(save_update(model, path, num_examples=1)), model.state_dict())


def case_both_styles_of_weight_norm_match(folder):
    utils, inputs = torch.nn.utils, torch.randn(4, 3)
    for name in ("weight_norm", "spectral_norm"):
        for order in (1, -1):
            styles = (getattr(utils, name), getattr(utils.parametrizations, name))[::order]
            with warnings.catch_warnings(action="ignore", category=FutureWarning):
                source, model = (style(torch.nn.Linear(3, 2)).eval() for style in styles)
            base = save_update(source, folder / "base.safetensors", num_examples=1)
            load_aggregate(model, base)
            torch.testing.assert_close(model(inputs), source(inputs))
            update = save_update(model, folder / "u.safetensors", num_examples=1)
            same(safetensors.torch.load_file(update), source.state_dict())


def case_encoded_deltas_match_numpy_and_load(folder):
    def network(seed, dtype):
        torch.manual_seed(seed)
        model = torch.nn.Sequential(torch.nn.Linear(300, 130), torch.nn.BatchNorm1d(130))
        return model.to(dtype)

    for dtype in (torch.float32, torch.float16, torch.bfloat16):
        base = save_update(network(0, dtype), folder / "base.safetensors", num_examples=1)
        trained = network(1, dtype)
        for encoding, error in (("bf16", 1e-3), ("int8", 2e-3), ("int4", 1e-2)):
            options = {"num_examples": 1, "as_delta": base, "encoding": encoding}
            path = save_update(trained, folder / "u.safetensors", chunk_bytes=5000, **options)
            stored = safetensors.torch.load_file(path)["0.weight"]
            assert (stored.dtype == torch.uint8) == (encoding != "bf16")
            if dtype != torch.bfloat16:
                arrays = {name: one.numpy() for name, one in trained.state_dict().items()}
                other = save_arrays(arrays, folder / "numpy.safetensors", **options)
                assert path.read_bytes() == other.read_bytes()
            model = network(0, dtype)
            rejected("holds Deltas", load_aggregate, model, path)
            load_aggregate(model, path, as_delta=True)
            torch.testing.assert_close(model.state_dict(), trained.state_dict(), rtol=0, atol=error)
    rejected("as_delta", save_update, trained, path, num_examples=1, encoding="int8")
    trained[0].weight.data[0, 3] = torch.nan
    rejected("'0.weight'.*element 3", save_update, trained, path, **options)


def case_damaged_scale_changes_nothing(folder):
    model = torch.nn.Sequential(torch.nn.Linear(128, 64), torch.nn.Linear(64, 128, bias=False))
    ones = {name: torch.ones_like(tensor) for name, tensor in model.state_dict().items()}
    options = {"num_examples": 1, "content": "Deltas", "encoding": "int8"}
    file = save_update(ones, folder / "d.safetensors", **options)
    file.write_bytes(file.read_bytes()[:-1000] + b"\xff" * 1000)
    before = copy.deepcopy(model.state_dict())
    rejected("'1.weight'.*not finite", load_aggregate, model, file, as_delta=True)
    same(model.state_dict(), before)


def case_tensors_are_selected_from_a_file_larger_than_memory(folder):
    memory = os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE")
    source = torch.nn.Linear(3, 2)
    tensors = [
        TensorToWrite("bias", "F32", (2,), ()),
        TensorToWrite("other", "U8", (3 * memory,), ()),
        TensorToWrite("weight", "F32", (2, 3), ()),
    ]
    path = folder / "sparse.safetensors"
    model = torch.nn.Linear(3, 2)
    limits = resource.getrlimit(resource.RLIMIT_AS)
    try:
        with path.open("wb") as file:
            file.write(header_for(tensors, {}))
            file.write(source.bias.detach().numpy().tobytes())
            file.seek(3 * memory, os.SEEK_CUR)
            file.write(source.weight.detach().numpy().tobytes())
        if sys.platform == "linux":  # where overcommitting may allow a mapping of any size
            used = process_figure("status", "VmSize") * 1024
            resource.setrlimit(resource.RLIMIT_AS, (used + memory, limits[1]))
        with warned("PartialLoad", "not in the model: 'other'"):
            assert load_aggregate(model, path, strict=False) == ["bias", "weight"]
        delta = save_update(model, folder / "d.safetensors", num_examples=1, as_delta=path)
    finally:
        resource.setrlimit(resource.RLIMIT_AS, limits)
        path.unlink()
    same(model.state_dict(), source.state_dict())
    same(safetensors.torch.load_file(delta), {"bias": torch.zeros(2), "weight": torch.zeros(2, 3)})


def case_deltas_and_loads_need_less_memory_than_a_tensor(folder):
    model = torch.nn.Module()
    values = torch.arange(8192.0).unsqueeze(1)
    model.register_buffer("table", values.repeat(1, 4096))
    limit = model.table.nbytes * 3 // 4
    base = save_update(model, folder / "base.safetensors", num_examples=1)
    delta = folder / "delta.safetensors"
    for encoding in (None, "bf16"):
        model.table += values % 7
        with memory_below(limit):
            save_update(model, delta, num_examples=1, as_delta=base, encoding=encoding)
            load_aggregate(model, base)
            load_aggregate(model, delta, as_delta=True)
        assert model.table.equal((values + values % 7).expand(-1, 4096))
        model.table.copy_(values)
    base.unlink()
    delta.unlink()


def case_each_rank_of_a_mesh_loads_what_pytorch_gives_it(folder):
    """A fake process group plays one rank at a time, and would garble any communication."""
    from torch.distributed.tensor import Partial, Replicate, Shard, distribute_tensor
    from torch.distributed.tensor.placement_types import _StridedShard
    from torch.testing._internal.distributed.fake_pg import FakeStore

    layouts = [
        (Shard(0), Shard(1)),
        (Shard(1), Shard(0)),
        (Shard(0), Shard(0)),
        (Replicate(), Shard(2)),
        (Shard(-1), Replicate()),
        (Replicate(), Replicate()),
        (_StridedShard(0, split_factor=3), Shard(0)),
        (_StridedShard(1, split_factor=2), Replicate()),
        (Partial(), Shard(0)),
    ]
    shapes = [(12, 6, 3), (7, 5, 4), (1, 2, 1), (0, 2, 2)]
    placed = {f"t{number}": pair for number, pair in enumerate(itertools.product(shapes, layouts))}
    values = {name: torch.randn(shape) for name, (shape, _) in placed.items()}
    file = save_update(values, folder / "u.safetensors", num_examples=1)
    for rank in range(6):
        torch.distributed.init_process_group("fake", store=FakeStore(), rank=rank, world_size=6)
        # PyTorch caches by mesh, and would reuse an equal one with the previous rank's coordinate.
        names = (f"rows{rank}", f"columns{rank}")
        mesh = torch.distributed.init_device_mesh("cpu", (2, 3), mesh_dim_names=names)
        model = torch.nn.Module()
        expected = {}
        for name, (shape, layout) in placed.items():
            empty = distribute_tensor(torch.zeros(shape), mesh, layout, src_data_rank=None)
            model.register_buffer(name, empty)
            full = distribute_tensor(values[name], mesh, layout, src_data_rank=None)
            expected[name] = 2 * full.to_local()
        load_aggregate(model, file)
        load_aggregate(model, file, as_delta=True)
        same({name: tensor.to_local() for name, tensor in model.named_buffers()}, expected)
        torch.distributed.destroy_process_group()


if __name__ == "__main__":
    run_cases(globals())
