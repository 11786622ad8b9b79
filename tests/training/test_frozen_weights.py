"""Checks of what an adapter depends on, but does not contain. Any other warning fails."""

import copy
import json
from pathlib import Path

import pytest
import safetensors.torch
import torch
import transformers
from peft import LoraConfig, get_peft_model, get_peft_model_state_dict
from support.member_scenario import MODEL
from training.frozen_ranks import adapted, normalized, take_part
from training.live_series import LiveSeries
from training.torchrun import Torchrun, wait_for_success
from training.trainers import header_of, make_trainer, tiny_gpt2, told

from gradsharding.cli.running_series import series_callbacks
from gradsharding.client import Federation
from gradsharding.errors import ModelWarning, UpdateError
from gradsharding.formats.metadata.frozen import FROZEN, differing, sketches_in
from gradsharding.formats.metadata.masked import MASKED
from gradsharding.torch import load_aggregate, save_update
from gradsharding.training import federate

POOLER = "pooler.dense.weight"
CODE = "FrozenWeightsDiffer"
COMPRESSIONS = pytest.mark.parametrize("changes", [{}, {"compression": "Int8"}], ids=str)


@pytest.fixture(scope="module")
def bases(tmp_path_factory):
    """Two complete checkpoints, one without a pooler, and an adapter."""
    folder = tmp_path_factory.mktemp("bases")
    config = transformers.DebertaV2Config(
        vocab_size=96,
        hidden_size=64,
        pooler_hidden_size=64,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        max_position_embeddings=16,
    )
    for seed, name in enumerate(["one", "other"], 100):
        torch.manual_seed(seed)
        model = transformers.DebertaV2ForSequenceClassification(config)
        model.save_pretrained(folder / name)
    model.deberta.save_pretrained(folder / "encoder")
    adapted(folder / "one").save_pretrained(folder / "start")
    return folder


def adapter_of(model):
    return get_peft_model_state_dict(model, save_embedding_layers=False)


def sketches_of(path):
    with safetensors.safe_open(path, "pt") as file:
        return sketches_in(file.metadata().get(FROZEN, ""))


@pytest.fixture
def sketch(tmp_path):
    """Load a model's own adapter, save it as an update, and return its sketches."""

    def save(model, **options):
        start = tmp_path / "start.safetensors"
        safetensors.torch.save_file(adapter_of(model), start)
        load_aggregate(model, start)
        path = save_update(model, tmp_path / "update.safetensors", num_examples=1, **options)
        return sketches_of(path)

    return save


def in_precision(base, precision):
    if precision in ("bfloat16", "float16"):
        return adapted(base, dtype=getattr(torch, precision))
    if precision == "torchao":
        library = pytest.importorskip("torchao.quantization")
        model = adapted(base)
        library.quantize_(model.pooler, library.Int8WeightOnlyConfig())
        return model
    pytest.importorskip("bitsandbytes")
    options = {"load_in_4bit": True, "bnb_4bit_quant_type": precision}
    if precision == "int8":
        options = {"load_in_8bit": True}
    config = transformers.BitsAndBytesConfig(llm_int8_skip_modules=["classifier"], **options)
    return adapted(base, quantization_config=config, device_map="cpu")


@pytest.mark.parametrize("precision", ["bfloat16", "float16", "int8", "nf4", "fp4", "torchao"])
def test_another_precision_matches_only_its_own_base(bases, sketch, precision):
    narrow = sketch(in_precision(bases / "one", precision))
    assert differing(narrow, sketch(adapted(bases / "one"))) == []
    assert POOLER in differing(narrow, sketch(adapted(bases / "other")))


def test_a_slightly_changed_matrix_differs(bases, sketch):
    model = adapted(bases / "one")
    before = sketch(model)
    model.pooler.dense.weight.mul_(1 + 0.03 * torch.randn(64, 64))
    assert differing(before, sketch(model)) == [POOLER]


def test_the_projection_is_the_same_in_every_release(bases, sketch):
    model = adapted(bases / "one")
    model.pooler.dense.weight.copy_(torch.arange(4096).view(64, 64) / 4096)
    assert sketch(model)[f"base_model.model.{POOLER}"].values[:2] == (-0.4169921875, -0.3564453125)


@pytest.mark.skipif(transformers.__version__.startswith("4."), reason="it flags no parameters")
def test_a_site_reports_its_random_pooler_once(bases, sketch):
    north = adapted(bases / "encoder", seed=1)
    west = adapted(bases / "encoder", seed=2)
    for model in (north, west):
        with pytest.warns(ModelWarning, match=POOLER):
            sketch(model)
    assert differing(sketch(north), sketch(west)) == [POOLER]


def test_a_pooler_in_the_adapter_may_start_at_random(bases, sketch):
    north = sketch(adapted(bases / "encoder", 1, ["pooler"]))
    west = sketch(adapted(bases / "encoder", 2, ["pooler"]))
    assert north
    assert north == west


def test_copies_and_wrappers_have_the_same_sketches(bases, sketch, tmp_path):
    model = adapted(bases / "one")
    expected = sketch(model)
    wrapped = torch.nn.DataParallel(copy.deepcopy(model))
    path = save_update(wrapped, tmp_path / "wrapped.safetensors", num_examples=1)
    assert sketches_of(path) == expected


@pytest.mark.parametrize("exclude", ["*pooler*", [POOLER], [f"base_model.model.{POOLER}"]])
def test_an_excluded_tensor_is_not_sketched(bases, sketch, exclude):
    sketches = sketch(adapted(bases / "encoder"), exclude=exclude)
    assert sketches
    assert "pooler" not in str(sketches)


def test_a_tie_of_an_excluded_tensor_is_not_sketched(sketch):
    model = get_peft_model(tiny_gpt2(), LoraConfig(fan_in_fan_out=True))
    assert "wte" in str(sketch(model))
    assert "wte" not in str(sketch(model, exclude=["*lm_head*"]))


def test_what_a_site_has_trained_is_not_sketched(bases, sketch):
    model = adapted(bases / "one")
    model.add_adapter("personal", LoraConfig(r=4))
    model.set_adapter("default")
    assert "personal" not in str(sketch(model))
    model.pooler.requires_grad_()
    with pytest.warns(ModelWarning, match="trainable"):
        assert "pooler" not in str(sketch(model))
    model.pooler.requires_grad_(False)
    model.merge_adapter()
    assert sketch(model) == {}


@COMPRESSIONS
def test_a_series_prints_a_tie_of_base_models_once(bases, start_series, capsys, changes):
    models = {
        "east": adapted(bases / "other"),
        "north": adapted(bases / "one"),
    }
    series = start_series(adapter_of(models["north"]), models, 2, **changes)
    series.run_sites(lambda name: take_part(models[name], series.arguments(name)))
    (warning,) = series.wait().warnings
    assert "'east'" in warning.message
    assert "'north'" in warning.message
    assert FROZEN.encode() not in series.bucket.get(MODEL.format(round=2))
    callbacks = series_callbacks()
    for result in series.results:
        callbacks.on_round(result)
    assert capsys.readouterr().err.count(CODE) == 1


@COMPRESSIONS
def test_an_upload_drops_the_sketches_that_the_series_excludes(
    bases, start_series, tmp_path, changes
):
    model = adapted(bases / "one")
    updates = {"tensors": {"exclude": ["*pooler*"]}}
    series = start_series(adapter_of(model), ["north"], 1, updates=updates, **changes)
    with Federation(**series.arguments("north")) as federation:
        federation.wait()
        load_aggregate(model, federation.download(tmp_path / "model.safetensors").path)
        model.classifier.weight.detach().add_(0.01)
        federation.upload(save_update(model, tmp_path / "update.safetensors", num_examples=1))
    assert "pooler" not in header_of(series, 1)[FROZEN]


def test_a_secure_site_compares_with_the_initial_adapter_and_sends_no_sketch(
    bases, seaweedfs, tmp_path
):
    models = {
        "east": adapted(bases / "other"),
        "north": adapted(bases / "one"),
        "west": adapted(bases / "one"),
    }
    models["north"].save_pretrained(tmp_path)
    start = tmp_path / "adapter_model.safetensors"
    save_update(models["north"], start, num_examples=None, like=tmp_path)
    series = LiveSeries(seaweedfs, tmp_path, adapter_of(models["north"]), models, 1, secure=True)
    series.bucket.put(MODEL.format(round=0), start.read_bytes())
    with series:
        with pytest.warns(ModelWarning) as caught:
            series.run_sites(lambda name: take_part(models[name], series.arguments(name)))
        assert [warning.message.code for warning in caught] == [CODE]
        assert header_of(series, 1).keys() == {MASKED}


def test_federate_sends_sketches(start_series, sketch, tmp_path):
    config = LoraConfig(task_type="CAUSAL_LM", fan_in_fan_out=True)
    model = get_peft_model(tiny_gpt2(), config)
    series = start_series(adapter_of(model), ["north"], 1)
    trainer = make_trainer(tmp_path, model)
    federate(trainer, steps=1, **series.arguments("north"))
    trainer.train()
    assert sketches_in(header_of(series, 1)[FROZEN]) == sketch(model)


@pytest.mark.soak
def test_fsdp2_has_the_sketches_of_the_whole_model(bases, start_series, sketch, tmp_path):
    model = adapted(bases / "one")
    series = start_series(adapter_of(model), ["north"], 1)
    script = Path(__file__).with_name("frozen_ranks.py")
    arguments = json.dumps(series.arguments("north"))
    folders = bases / "one", bases / "start"
    with Torchrun(script, "save_and_submit", *folders, arguments, folder=tmp_path) as job:
        wait_for_success(job)
    assert "ModelWarning" not in job.output()
    assert sketches_of(tmp_path / "sharded.safetensors") == sketch(model)
    assert sketches_in(header_of(series, 1)[FROZEN]) == sketch(model)


def test_save_update_refuses_changed_buffers_unless_they_are_excluded(sketch):
    model = normalized()
    sketch(model)
    model(torch.randn(4, 16))
    sketch(model, exclude=["*.running_*"])
    for options in ({}, {"include": ["*lora_*"]}):
        with pytest.raises(UpdateError, match="running_mean"):
            sketch(model, **options)


def test_save_update_refuses_parameters_outside_the_adapter_once_they_have_changed(sketch):
    model = normalized().eval()
    model.norm.bias.requires_grad_()
    with pytest.warns(ModelWarning, match="trainable"):
        sketch(model)
    model.norm.bias.data += 1
    sketch(model, exclude=["*.norm.bias"])
    with pytest.warns(ModelWarning), pytest.raises(UpdateError, match=r"norm\.bias"):
        sketch(model)


def test_a_site_refuses_changed_buffers_and_works_in_eval_mode(start_series):
    series = start_series(adapter_of(normalized()), ["north"], 2)
    with pytest.raises(UpdateError, match="running_mean"):
        take_part(normalized(), series.arguments("north"), torch.randn(4, 16))
    assert not series.has_update(1, "north")

    take_part(normalized().eval(), series.arguments("north"), torch.randn(4, 16))
    assert series.wait().succeeded


@pytest.mark.soak
def test_all_ranks_refuse_changed_buffers_and_work_in_eval_mode(start_series, tmp_path):
    series = start_series(adapter_of(normalized()), ["north"], 1)
    script = Path(__file__).with_name("frozen_ranks.py")
    arguments = json.dumps(series.arguments("north"))
    with Torchrun(script, "train_batch_norm", arguments, folder=tmp_path) as job:
        wait_for_success(job)

    for rank in range(2):
        assert "running_mean" in (tmp_path / f"refusal-{rank}").read_text()
    assert series.wait().succeeded
    expected = {name: tensor + 0.01 for name, tensor in series.model(0).items()}
    torch.testing.assert_close(series.model(1), expected)


@pytest.mark.parametrize("is_shared", [True, False], ids=["modules_to_save", "excluded"])
def test_a_site_trains_buffers_that_are_shared_or_excluded(start_series, caplog, is_shared):
    model = normalized(modules_to_save=["norm"] if is_shared else None)
    updates = {} if is_shared else {"tensors": {"exclude": ["*.running_*"]}}
    series = start_series(adapter_of(model), ["north"], 2, updates=updates)
    take_part(model, series.arguments("north"), torch.randn(4, 16))

    assert series.wait().warnings == ()
    assert told(caplog) == []
    assert model.norm.running_mean.any()
    assert any("running_mean" in name for name in series.model(2)) == is_shared


def test_saved_unchanged_and_cast_buffers_are_not_reported(sketch):
    for model in (normalized(modules_to_save=["norm"]), normalized().eval()):
        model.norm.running_mean.normal_()
        sketch(model)
        model(torch.randn(4, 16))
        sketch(model)
        sketch(model.bfloat16())
