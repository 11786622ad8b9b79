"""Folders as libraries write them, copied under the prefix with an S3 client."""

import json

import pytest
from support.round_kit import PREFIX, checkpoint, document, make_round, run, spec, tensors
from support.small_updates import accepted, aggregate, collect, put, reasons, warned, weights

from gradsharding._coordinator.rounds.collection.propose import no_quorum
from gradsharding.formats.metadata.num_examples import written

W = "model.safetensors"
ADAPTER = "adapter_model.safetensors"
DIFFUSION = "diffusion_pytorch_model.safetensors"
TRAINING_STATE = ("optimizer.pt", "scheduler.pt", "rng_state.pth", "training_args.bin")


def put_names(bucket, names):
    put(bucket, {name: weights(1) if name.endswith(".safetensors") else b"{}" for name in names})


def trainer_folder(final=True):
    files = {f"a/{W}": weights(1)} if final else {}
    for step, value in ((9, 0), (10, 1)):
        files[f"a/checkpoint-{step}/{W}"] = weights(value)
        files |= {f"a/checkpoint-{step}/{name}": b"state" for name in TRAINING_STATE}
    return files | {"b.safetensors": weights(4), "c.safetensors": weights(7)}


@pytest.mark.parametrize("final", [True, False])
def test_trainer_folder_is_one_client(bucket, platform, final):
    put(bucket, trainer_folder(final))
    found = collect(bucket)
    assert (found.found, found.convertible) == (3, ())
    assert "a/checkpoint-9/" in warned(found)["FilesLeftOut"]
    assert aggregate(bucket, platform) == 4


def test_rerun_ignores_left_out_checkpoints(bucket, platform):
    put(bucket, trainer_folder())
    aggregate(bucket, platform)
    put(bucket, {f"a/checkpoint-11/{W}": weights(5)})
    again = run(make_round(bucket, "uid-2", wait=False), platform)
    assert again.reason == "AlreadyCommitted"
    assert len(document(bucket)["participants"]) == 3


@pytest.mark.parametrize("name", ["a", "a/model", "a/checkpoint-10/model"])
def test_explicit_weight_of_trainer_folder(bucket, name):
    put(bucket, trainer_folder(final=False))
    given = {name: 5, "b": 1, "c": 1}
    found = collect(bucket, aggregation_weighting="Explicit", aggregation_weights=given)
    assert [one.weight for one in found.accepted] == [5, 1, 1]


@pytest.mark.parametrize(
    "names",
    [
        [f"checkpoint-1/{W}", f"checkpoint-2/{W}", "checkpoint-1/trainer_state.json"],
        ["site/checkpoint-1.safetensors", "site/checkpoint-2.safetensors"],
        ["site/checkpoint-1/a.safetensors", "site/checkpoint-2/b.safetensors"],
        ["site/model.alice.safetensors", "site/model.bob.safetensors"],
        [f"site/alice/{W}", f"site/bob/{W}", "site/carol.safetensors", "site/README.md"],
        [f"site/alice/{ADAPTER}", f"site/bob/{ADAPTER}", "site/bob/adapter_config.json"],
        [W, ADAPTER, f"alice/{W}"],
        [f"a/unet/{DIFFUSION}", "a/vae/config.json", "a/model_index.json"],
        [f"a/{W}", "a/modules.json", "a/1_Pooling/config.json"],
    ],
)
def test_independent_updates_all_count(bucket, names):
    put_names(bucket, names)
    found = collect(bucket)
    assert accepted(found) == sorted(name for name in names if name.endswith(".safetensors"))
    assert not found.warnings


@pytest.mark.parametrize(
    ("used", "left_out", "others"),
    [
        (f"a/{ADAPTER}", f"a/ref/{ADAPTER}", []),
        (f"a/{W}", "a/model.fp16.safetensors", []),
        (f"a/{W}", f"a/best/{W}", []),
        (f"a/final/{W}", f"a/checkpoint-5/{W}", []),
        ("a/update.safetensors", f"a/checkpoint-5/{W}", []),
        (f"a/checkpoint-5/{W}", f"a/last-checkpoint/{W}", []),
        (f"site/a/{W}", f"site/a/checkpoint-5/{W}", []),
        (W, f"checkpoint-5/{W}", ["checkpoint-5/trainer_state.json"]),
    ],
)
def test_further_weights_are_named(bucket, used, left_out, others):
    put_names(bucket, [used, left_out, *others])
    found = collect(bucket)
    assert (accepted(found), found.found) == ([used], 1)
    assert left_out in warned(found)["FilesLeftOut"]


@pytest.mark.parametrize(
    ("names", "part"),
    [
        ([W, f"2_Dense/{W}"], "2_Dense/"),
        ([W, "2_Dense/pytorch_model.bin"], "2_Dense/"),
        ([W, "2_Dense/config.json"], "2_Dense/"),
        (["config.json", f"2_Dense/{W}"], "2_Dense/"),
        ([f"unet/{DIFFUSION}", f"vae/{DIFFUSION}"], "vae/"),
        (["model_index.json", f"prior/{DIFFUSION}", f"decoder/{DIFFUSION}"], "prior/"),
        ([f"checkpoint-5/{W}", f"checkpoint-5/2_Dense/{W}"], "2_Dense/"),
        ([f"checkpoint-5/{W}", f"best/{W}", f"final/{W}"], "final/"),
        (
            ["README.md", *(f"{a}/{f}" for a in "xy" for f in (ADAPTER, "adapter_config.json"))],
            "y/",
        ),
    ],
)
def test_model_in_several_folders_is_rejected_once(bucket, names, part):
    put_names(bucket, [f"a/{name}" for name in names] + ["b.safetensors"])
    found = collect(bucket)
    assert accepted(found) == ["b.safetensors"]
    (reason,) = reasons(found).values()
    assert f"'{part}'" in reason


@pytest.mark.parametrize(
    "name",
    [
        "diffusion_pytorch_model.safetensors.index.json",
        "diffusion_pytorch_model.safetensors.fp16.index.json",
        "model.safetensors.index.fp16.json",
    ],
)
def test_index_names(bucket, name):
    files = checkpoint(tensors(0))
    index = files.pop("model.safetensors.index.json")
    put(bucket, {f"a/{file}": body for file, body in (files | {name: index}).items()})
    assert accepted(collect(bucket)) == [f"a/{name}"]
    put(bucket, {f"a/{W}.index.json": index})
    found = collect(bucket)
    assert (accepted(found), found.found) == ([f"a/{W}.index.json"], 1)


def test_macos_metadata_is_ignored(bucket):
    junk = ["._a.safetensors", "__MACOSX/b.safetensors", "b/._model-1-of-2.safetensors", "._a.pt"]
    put(bucket, dict.fromkeys(junk, b"\0\5\26\7") | {"a.safetensors": weights(1)})
    found = collect(bucket)
    assert (found.found, found.ignored, found.warnings) == (1, {}, ())


def test_whole_float_num_examples(bucket):
    files = checkpoint(tensors(0), examples=1200.0)
    put(bucket, {f"a/{name}": body for name, body in files.items()})
    body = weights(0, metadata={"num_examples": "1200.0"}, **tensors(0))
    bucket.put(f"{PREFIX}b.safetensors", body, {"num-examples": "1200"})
    assert [one.weight for one in collect(bucket).accepted] == [1200, 1200]
    assert written(1200.0) == "1200"


def test_index_with_byte_order_mark(bucket):
    files = checkpoint(tensors(0))
    index = json.dumps(json.loads(files[f"{W}.index.json"]), indent=2)
    files[f"{W}.index.json"] = f"\r\n{index}".encode("utf-8-sig")
    put(bucket, {f"a/{name}": body for name, body in files.items()})
    assert len(collect(bucket).accepted) == 1


@pytest.mark.parametrize("name", ["a.pt", "a.npz", "a/pytorch_model.bin"])
def test_convertible_file_gets_hint(bucket, name):
    put_names(bucket, [name, f"b/{W}", "b/pytorch_model.bin", "c.safetensors", "c.pt"])
    found = collect(bucket)
    assert found.convertible == (PREFIX + name,)
    assert "gradsharding upload" in warned(found)["FilesLeftOut"]
    assert name in no_quorum(spec(updates_minCount=3), found)
