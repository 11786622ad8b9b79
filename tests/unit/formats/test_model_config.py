"""Config fields that change what tensors mean."""

import json

import pytest

from gradsharding.errors import UpdateError
from gradsharding.formats.model_config import (
    CONFIG,
    MAX_CONFIG_BYTES,
    difference,
    encoded,
    marked_meaning,
    meaning_of,
)

LORA = {"peft_type": "LORA", "r": 8, "lora_alpha": 16}
LLAMA = {"model_type": "llama", "num_attention_heads": 4, "hidden_act": "silu"}
LINEAR = {"type": "linear", "factor": 2.0}
NF4 = {"quant_method": "bitsandbytes", "load_in_4bit": True, "bnb_4bit_quant_type": "nf4"}
LABELS = {str(number): f"class {number}" for number in range(1000)}


def meaning(config):
    name = "adapter_config.json" if "peft_type" in config else "config.json"
    return meaning_of({name: json.dumps(config).encode()})


@pytest.mark.parametrize(
    ("common", "ours", "theirs", "field"),
    [
        (LORA, {"lora_alpha": 4}, {}, "'lora_alpha' is 4 instead of 16"),
        (LORA, {"use_rslora": True}, {}, "use_rslora"),
        (LORA, {"use_dora": True}, {}, "use_dora"),
        (LORA, {"alpha_pattern": {"q_proj": 2}}, {}, "alpha_pattern"),
        (LORA, {"init_lora_weights": "pissa_niter_4"}, {}, "init_lora_weights"),
        ({"peft_type": "LOHA"}, {"alpha": 1}, {"alpha": 2}, "'alpha'"),
        (LLAMA, {"model_type": "mistral"}, {}, "model_type"),
        (LLAMA, {"num_attention_heads": 8}, {}, "num_attention_heads"),
        (LLAMA, {"hidden_act": "gelu"}, {}, "hidden_act"),
        (LLAMA, {"id2label": {0: "a", 1: "b"}}, {"id2label": {0: "b", 1: "a"}}, "id2label"),
        (LLAMA, {"id2label": LABELS}, {"id2label": LABELS | {"999": "other"}}, "id2label"),
        (LLAMA, {"rope_theta": 1e4}, {"rope_parameters": {"rope_theta": 5e5}}, "rope_theta"),
        (LLAMA, {"rope_scaling": LINEAR}, {"rope_theta": 1e4}, "rope_type"),
        (LLAMA, {"rope_scaling": LINEAR}, {"rope_scaling": LINEAR | {"factor": 4}}, "factor"),
        (LLAMA, {"quantization_config": NF4}, {}, "quant_method"),
        (
            LLAMA,
            {"quantization_config": NF4},
            {"quantization_config": {"load_in_4bit": True}},
            "bnb_4bit_quant_type",
        ),
        (LLAMA, {"text_config": {"n_head": 2}}, {"text_config": {"n_head": 4}}, "text_config"),
    ],
)
def test_difference_names_field(common, ours, theirs, field):
    assert field in difference(meaning(common | ours), meaning(common | theirs))


@pytest.mark.parametrize(
    ("common", "ours", "theirs"),
    [
        (LORA, {"base_model_name_or_path": "/a"}, {"base_model_name_or_path": "/b"}),
        (LORA, {"peft_version": "0.1", "lora_dropout": 0.1}, {"lora_dropout": 0}),
        (LORA, {"lora_alpha": 16.0, "use_dora": False, "rank_pattern": {}}, {}),
        (LORA, {"init_lora_weights": "gaussian"}, {"init_lora_weights": True}),
        (LORA, {"target_modules": ["q", "v"]}, {"target_modules": ["v", "q"]}),
        (LLAMA, {"transformers_version": "4", "use_cache": False, "_name_or_path": "/a"}, {}),
        (LLAMA, {"head_dim": 64}, {"head_dim": None}),
        (LLAMA, {"id2label": {0: "LABEL_0"}}, {"id2label": {0: "spam"}}),
        (LLAMA, {"time_step_limit": [0.0, float("inf")]}, {}),
        (
            LLAMA,
            {"rope_theta": 1e4, "rope_scaling": None},
            {"rope_parameters": {"rope_theta": 10000, "rope_type": "default"}},
        ),
        (
            LLAMA,
            {"rope_scaling": LINEAR},
            {"rope_parameters": {"rope_type": "linear", "factor": 2}},
        ),
    ],
)
def test_harmless_differences_are_ignored(common, ours, theirs):
    assert difference(meaning(common | ours), meaning(common | theirs)) is None


def test_meaning_survives_metadata():
    found = meaning(LLAMA | {"id2label": dict.fromkeys(LABELS, "猫" * 50)})
    assert len(encoded(found)) < 1000
    assert marked_meaning({CONFIG: encoded(found)}) == found
    assert marked_meaning({}) is None


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_config_saved_on_windows(encoding):
    text = json.dumps(LORA, indent=2).replace("\n", "\r\n").encode(encoding)
    assert meaning_of({"adapter_config.json": text}) == meaning(LORA)


@pytest.mark.parametrize(
    "text",
    [b"", b"[]", b"{", b"\xff{}", b"[" * 10_000, b"[]," * 30_000, b" " * (MAX_CONFIG_BYTES + 1)],
    ids=len,
)
def test_invalid_config_is_rejected(text):
    with pytest.raises(UpdateError, match=r"adapter_config\.json"):
        meaning_of({"adapter_config.json": text})


@pytest.mark.parametrize("text", [b"", b"[]", b'{"epochs": 3} // a comment'], ids=len)
def test_config_of_another_program_is_ignored(text):
    assert meaning_of({"config.json": text}) == {}


@pytest.mark.parametrize("text", ["", "[]", "[" * 10_000, encoded(LABELS)], ids=len)
def test_invalid_mark_is_rejected(text):
    with pytest.raises(UpdateError, match=CONFIG):
        marked_meaning({CONFIG: text})
