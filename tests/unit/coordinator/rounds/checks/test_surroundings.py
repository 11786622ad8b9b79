"""A round keeps or compares what surrounds the weights, and warns about what it cannot know."""

import json
from dataclasses import replace

import numpy as np
import pytest
import safetensors.numpy
from support.adapters import ADAPTER, LORA, diffusers_metadata, kohya_adapter, spectral_layers
from support.role_models import BASE, NOISE, aggregate, changes
from support.round_kit import OUTPUT, PREFIX, SMALL, checkpoint, spec

from gradsharding._coordinator.planning.inputs.layout import OVERSIZED_CONFIG
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._coordinator.rounds.collection.propose import propose
from gradsharding._coordinator.rounds.state.warnings import warnings_in
from gradsharding._site.transport.sources.model_folder import config_metadata
from gradsharding._tools.verification.verify import verify
from gradsharding.formats.metadata.num_examples import read_num_examples

TWO = {"updates_minCount": 2, "updates_maxCount": 2}
AFTER_MODEL = TWO | {"updates_model": {"key": BASE}}


def put(bucket, key, tensors, metadata=None):
    bucket.put(key, safetensors.numpy.save(tensors, {"num_examples": "1"} | (metadata or {})))


def fill(bucket, tensors, *metadata, base_metadata=None):
    put(bucket, BASE, tensors, base_metadata)
    for number, own in enumerate(metadata or (None, None)):
        put(bucket, f"{PREFIX}{number}.safetensors", tensors, own)


def warned(bucket, platform, **fields):
    document = aggregate(bucket, platform, **fields | TWO)
    return {warning.code: warning.message for warning in warnings_in(document)}


def output_metadata(bucket):
    body = bucket.get(OUTPUT)
    return json.loads(body[8 : 8 + int.from_bytes(body[:8], "little")])["__metadata__"]


def test_site_with_another_lora_alpha_is_outvoted(bucket, platform):
    usual = diffusers_metadata()
    reordered = diffusers_metadata(target_modules=["to_k", "to_q"])
    fill(bucket, LORA, diffusers_metadata(lora_alpha=4), usual, reordered)
    (rejected,) = aggregate(bucket, platform, **TWO)["rejected"]
    assert rejected["key"] == f"{PREFIX}0.safetensors"
    assert "'lora_alpha' is 4 instead of 16" in rejected["reason"]
    assert output_metadata(bucket)[ADAPTER] == usual[ADAPTER]


@pytest.mark.parametrize("fields", [AFTER_MODEL, changes("FedAdam"), changes(**NOISE)])
def test_output_inherits_what_loaders_need(bucket, platform, fields):
    needed = diffusers_metadata() | {"ss_v2": "False", "tied.weight": "to_q.lora_A.weight"}
    fill(bucket, LORA | {"3": np.ones(1, "f4")}, base_metadata=needed | {"epoch": "3"})
    assert warned(bucket, platform, **fields) == {}
    assert output_metadata(bucket).items() >= needed.items()
    assert "epoch" not in output_metadata(bucket)


CAPTIONS = {"ss_tag_frequency": '{"ward 3": {"a private caption": 1}}'}
THREE = {"updates_minCount": 3, "updates_maxCount": 3}


@pytest.mark.parametrize("fields", [{}, changes("FedAdam")])
def test_one_sites_captions_are_not_published(bucket, platform, fields):
    fill(bucket, LORA, CAPTIONS | {"ss_network_dim": "4"}, None, None)
    aggregate(bucket, platform, **fields | THREE)
    assert "ss_tag_frequency" not in output_metadata(bucket)
    assert output_metadata(bucket)["ss_network_dim"] == "4"


def test_folder_counts_as_one_update_in_the_majority(bucket, platform):
    fill(bucket, LORA, {"license": "MIT"}, None)
    weight_map = {}
    for number, (name, values) in enumerate(LORA.items()):
        weight_map[name] = f"model-0000{number + 1}-of-00002.safetensors"
        own = CAPTIONS | {"license": "MIT"}
        put(bucket, f"{PREFIX}folder/{weight_map[name]}", {name: values}, own)
    index = json.dumps({"weight_map": weight_map}).encode()
    bucket.put(f"{PREFIX}folder/model.safetensors.index.json", index)
    aggregate(bucket, platform, **THREE)
    assert "ss_tag_frequency" not in output_metadata(bucket)
    assert output_metadata(bucket)["license"] == "MIT"


def test_stored_plan_keeps_the_metadata_that_an_earlier_release_chose(bucket):
    fill(bucket, LORA, CAPTIONS, None, None)
    round_spec = spec(**THREE)
    collected = Collector.of(bucket, round_spec, 100, bucket).collect(None, None)
    earlier = replace(propose(round_spec, "uid", collected, SMALL), metadata=CAPTIONS)
    resumed = Plan.from_json(earlier.to_json())
    assert (resumed.metadata, resumed.digest) == (CAPTIONS, earlier.digest)


def test_round_with_noise_publishes_no_sites_adapter_config(bucket, platform):
    own = diffusers_metadata(revision="private")
    fill(bucket, LORA, own, own, base_metadata=diffusers_metadata())
    warned(bucket, platform, **changes(**NOISE))
    assert output_metadata(bucket)[ADAPTER] == diffusers_metadata()[ADAPTER]


@pytest.mark.parametrize("fields", [AFTER_MODEL, changes("FedAdam") | TWO])
def test_update_that_contradicts_the_starting_model_is_rejected(bucket, platform, fields):
    usual = diffusers_metadata()
    fill(bucket, LORA, diffusers_metadata(lora_alpha=4), None, None, base_metadata=usual)
    (rejected,) = aggregate(bucket, platform, **fields)["rejected"]
    assert "'lora_alpha' is 4 instead of 16" in rejected["reason"]
    assert output_metadata(bucket)[ADAPTER] == usual[ADAPTER]


@pytest.mark.parametrize("odd", ["{", '{"r": 4}'])
def test_incomparable_config_loses_to_one_in_several_spellings(bucket, platform, odd):
    first = diffusers_metadata(target_modules=["to_q", "to_k"])
    second = diffusers_metadata(target_modules=["to_k", "to_q"])
    fill(bucket, LORA, {ADAPTER: odd}, first, second)
    aggregate(bucket, platform, **TWO)
    assert output_metadata(bucket)[ADAPTER] == first[ADAPTER]


OVERSIZED = diffusers_metadata(target_modules=["to_q"] * 9000)


@pytest.mark.parametrize(
    ("own", "starting", "fields"),
    [(OVERSIZED, None, {}), (None, OVERSIZED, AFTER_MODEL), (None, OVERSIZED, changes("FedAdam"))],
)
def test_oversized_adapter_config_is_reported(bucket, platform, own, starting, fields):
    fill(bucket, LORA, own, own, base_metadata=starting)
    assert ADAPTER in warned(bucket, platform, **fields)["ConfigLeftOut"]
    assert not {ADAPTER, OVERSIZED_CONFIG} & output_metadata(bucket).keys()


def test_round_with_noise_publishes_no_sites_alpha_or_setting(bucket, platform):
    put(bucket, BASE, kohya_adapter([16]))
    for alpha in (16, 4):
        metadata = {"ss_base_model_version": f"private-{alpha}"}
        put(bucket, f"{PREFIX}{alpha}.safetensors", kohya_adapter([alpha]), metadata)
    assert warned(bucket, platform, **changes(**NOISE)) == {}


@pytest.mark.parametrize("fields", [TWO, changes("FedAdam") | TWO])
@pytest.mark.parametrize(("name", "has_remedy"), [("bn.num_batches_tracked", True), ("w", False)])
def test_rejection_for_a_missing_counter_names_a_remedy(bucket, platform, fields, name, has_remedy):
    fill(bucket, LORA | {name: np.array(7)})
    put(bucket, f"{PREFIX}frozen.safetensors", LORA)
    (rejected,) = aggregate(bucket, platform, **fields)["rejected"]
    assert ("updates.tensors.exclude" in rejected["reason"]) == has_remedy


def test_sample_of_alphas_includes_convolutions_in_any_file(bucket, platform):
    for site, alpha in (("a", 1), ("b", 8)):
        tensors = kohya_adapter([16] * 9)
        tensors["up.lora_down.weight"] = np.ones((4, 8, 3, 3), "f4")
        tensors["up.alpha"] = np.array(alpha)
        for name, body in checkpoint(tensors).items():
            bucket.put(f"{PREFIX}{site}/{name}", body)
    assert "'up.alpha' is '1' in 'a', but '8' in 'b'" in warned(bucket, platform)["ConfigMismatch"]


def test_pooling_travels_with_an_uploaded_folder(bucket, platform, tmp_path):
    (tmp_path / "1_Pooling").mkdir()
    marks = []
    for mode in ("mean", "cls"):
        (tmp_path / "1_Pooling/config.json").write_text(json.dumps({"pooling_mode": mode}))
        marks.append(config_metadata(tmp_path))
    fill(bucket, LORA, *marks)
    assert "'mean' in '0', but 'cls' in '1'" in warned(bucket, platform)["ConfigMismatch"]


BATCH_NORM = [(4, 3), (4,), (4,)]
DILOCO = changes("FedAvgM", serverLearningRate=0.7, serverMomentum=0.9, nesterov=True)


@pytest.mark.parametrize(
    ("name", "shapes", "fields", "is_warned"),
    [
        ("{}", BATCH_NORM, DILOCO, True),
        ("arr_{}", BATCH_NORM, changes(**NOISE), True),
        ("1.{}", BATCH_NORM, DILOCO, True),
        ("norm/vars/{}", BATCH_NORM, DILOCO, True),
        ("1.{}", [(4, 4), (4,)] * 6, DILOCO, False),
        ("{}", BATCH_NORM, changes(), False),
        ("{}", BATCH_NORM, changes("FedAvgM"), False),
        ("{}", BATCH_NORM, changes("FedAdam", buffers=[]), False),
        ("{}.moving_variance", BATCH_NORM, DILOCO, False),
        ("{}", [(4, 4), (4,)] * 6, DILOCO, False),
    ],
)
def test_unnamed_statistics_are_reported(bucket, platform, name, shapes, fields, is_warned):
    fill(bucket, {name.format(i): np.ones(shape, "f4") for i, shape in enumerate(shapes)})
    assert ("BuffersUnmatched" in warned(bucket, platform, **fields)) == is_warned


PATTERNS = ["*._u", "*._v", "*.running_var", "*.weight_u", "old.weight_v"]


def test_spectral_norm_keeps_its_roles_and_gets_exact_patterns(bucket, platform):
    fill(bucket, spectral_layers(1))
    document = aggregate(bucket, platform, **changes("FedAdam") | TWO)
    (warning,) = warnings_in(document)
    assert warning.code == "SpectralNorm"
    assert warning.message.endswith(", ".join(map(repr, PATTERNS)))
    assert document["buffers"]["tensors"] == ["bn.running_var"]


@pytest.mark.parametrize("fields", [changes(), changes("FedAdam", buffers=PATTERNS)])
def test_unstepped_spectral_norm_needs_only_forward_passes(bucket, platform, fields):
    fill(bucket, spectral_layers(1))
    message = warned(bucket, platform, **fields)["SpectralNorm"]
    assert "4 tensors" in message
    assert "buffers" not in message


@pytest.mark.parametrize(
    ("stated", "fields", "is_warned"),
    [("bfloat16", {}, True), ("float32", {}, False), ("bfloat16", changes("FedAdam"), False)],
)
def test_config_that_rounds_the_output_is_reported(bucket, platform, stated, fields, is_warned):
    fill(bucket, LORA)
    bucket.put("start/config.json", json.dumps({"dtype": stated}).encode())
    found = warned(bucket, platform, output_configFrom="start/", **fields)
    assert list(found) == ["ConfigMismatch"] * is_warned


def torchao_metadata(layers):
    names = [f"model.layers.{i}.mlp.proj_{j}.weight" for i in range(layers) for j in range(9)]
    description = json.dumps({"_type": "Int8Tensor", "_data": {"block_size": [1] * 60}})
    return dict.fromkeys(names, description) | {"tensor_names": json.dumps(names)}


def test_round_with_one_update_publishes_only_what_loaders_need(bucket, platform):
    needed = torchao_metadata(1) | {"ss_network_dim": "4"}
    fill(bucket, LORA, needed | CAPTIONS)
    aggregate(bucket, platform, updates_minCount=1, updates_maxCount=1)
    assert output_metadata(bucket).items() >= needed.items()
    assert b"private caption" not in bucket.get(OUTPUT)


@pytest.mark.parametrize("layers", [1, 32, 80])
def test_torchao_metadata_stays_loadable(bucket, platform, layers):
    metadata = torchao_metadata(layers)
    fill(bucket, LORA, metadata, metadata)
    assert warned(bucket, platform) == {}
    written = output_metadata(bucket)
    assert written.items() >= metadata.items()
    # transformers takes any JSON under a dotted key for the description of a tensor.
    for key in written.keys() - metadata.keys():
        with pytest.raises(json.JSONDecodeError):
            json.loads(written[key])
    assert read_num_examples(written, {}) == 2
    assert verify(bucket, bucket, OUTPUT).difference is None


@pytest.mark.parametrize(
    ("first", "second", "is_warned"),
    [
        (torchao_metadata(200), torchao_metadata(200), True),
        ({"notes": "a" * 70_000}, {"notes": "a" * 70_000}, True),
        ({"notes": "a" * 70_000, "own": "a" * 70_000}, {"notes": "a" * 70_000}, True),
        ({"notes": "a" * 70_000}, {"notes": "b" * 70_000}, False),
        ({"notes": "a" * 70_000}, {}, False),
    ],
)
def test_only_agreed_entries_are_reported_as_dropped(bucket, platform, first, second, is_warned):
    fill(bucket, LORA, first, second)
    assert ("ConfigLeftOut" in warned(bucket, platform)) == is_warned
    reserved = {key for key in output_metadata(bucket) if key.startswith("gradsharding.")}
    assert reserved == {"gradsharding.plan", "gradsharding.num_examples"}
