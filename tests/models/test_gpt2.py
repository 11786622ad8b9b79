"""distilgpt2, fine-tuned in full and with LoRA."""

import copy
import filecmp

import pytest
import torch
from models import reference
from models.training import NOTES, trained
from peft import LoraConfig, PeftModel, get_peft_model
from support.patch_files import rebuild
from transformers import AutoModelForCausalLM, AutoTokenizer

from gradsharding.client import download
from gradsharding.torch import load_aggregate, save_update

NAME = "distilbert/distilgpt2"
ADAPTER = "adapter_model.safetensors"
EXAMPLES = (3, 1)


@pytest.fixture(scope="module")
def tokenizer():
    return AutoTokenizer.from_pretrained(NAME)


def base_model():
    """Load the first two of the six blocks."""
    return AutoModelForCausalLM.from_pretrained(NAME, n_layer=2)


def run(model, tokenizer, text):
    tokens = tokenizer(text, return_tensors="pt")
    return model(**tokens, labels=tokens["input_ids"])


def train_clients(initial, tokenizer, steps, **options):
    return [
        trained(
            initial, lambda model, _, text=text: run(model, tokenizer, text).loss, steps, **options
        )
        for text in NOTES[: len(EXAMPLES)]
    ]


@torch.no_grad()
def check(model, tokenizer, initial, expected):
    """Check that a model computes what the reference does, and has learned each client's text."""
    for text in NOTES[: len(EXAMPLES)]:
        before, after = run(initial, tokenizer, text), run(model, tokenizer, text)
        print(f"loss {before.loss:.3f} -> {after.loss:.3f}")
        torch.testing.assert_close(
            after.logits, run(expected, tokenizer, text).logits, rtol=1e-4, atol=1e-3
        )
        assert after.loss < before.loss


def test_full_fine_tuning(server, tokenizer, tmp_path):
    """One client uploads a checkpoint of several files, and the other uses ``save_update``."""
    initial = base_model()
    initial.resize_token_embeddings(6000)  # the most frequent tokens, which cover the texts
    clients = train_clients(initial, tokenizer, 2, optimizer=torch.optim.SGD, lr=1e-3)
    clients[0].save_pretrained(tmp_path / "a", max_shard_size="50MB")
    assert (tmp_path / "a/model.safetensors.index.json").exists()
    server.upload(tmp_path / "a", "full/a", num_examples=EXAMPLES[0])
    update = save_update(clients[1], tmp_path / "b.safetensors", num_examples=EXAMPLES[1])
    server.upload(update, "full/b.safetensors")
    for part in (initial.config, tokenizer):
        part.save_pretrained(tmp_path / "config")
    server.copy(tmp_path / "config", "config/")

    _, folder = server.aggregate("full/", 2, configFrom="config/")

    model, report = AutoModelForCausalLM.from_pretrained(folder, output_loading_info=True)
    assert not any(report.values())
    assert model.lm_head.weight is model.transformer.wte.weight
    expected = reference.averaged(initial, clients, EXAMPLES)
    check(model, AutoTokenizer.from_pretrained(folder), initial, expected)


def test_quantized_deltas_and_patch(server, tokenizer, tmp_path):
    """One client sends int8 and the other int4. The result is close to the mean of their weights."""
    initial = base_model()
    initial.resize_token_embeddings(6000)
    clients = train_clients(initial, tokenizer, 2, optimizer=torch.optim.SGD, lr=1e-3)
    base = save_update(initial, tmp_path / "base.safetensors", num_examples=1)
    server.upload(base, "encoded-base.safetensors")
    for model, examples, encoding, ratio in zip(
        clients, EXAMPLES, ("int8", "int4"), (3.8, 7.5), strict=True
    ):
        path = tmp_path / f"{encoding}.safetensors"
        save_update(model, path, num_examples=examples, as_delta=base, encoding=encoding)
        assert base.stat().st_size / server.upload(path, f"encoded/{path.name}").bytes > ratio

    result, folder = server.aggregate(
        "encoded/",
        2,
        updates={"content": "Deltas"},
        aggregation={"base": {"key": "encoded-base.safetensors"}},
        patch="Int8",
        statePrefix="encoded-state/",
    )

    patch = download(server.store, f"{result.key}.patch", tmp_path / "patch").path
    rebuilt = rebuild(base, patch, tmp_path / "rebuilt.safetensors")
    assert filecmp.cmp(rebuilt, folder / "model.safetensors", shallow=False)
    model, expected = copy.deepcopy(initial), reference.averaged(initial, clients, EXAMPLES)
    load_aggregate(model, rebuilt)
    with torch.no_grad():
        for text in NOTES[: len(EXAMPLES)]:
            before, after, exact = (
                run(one, tokenizer, text).loss for one in (initial, model, expected)
            )
            print(f"loss {before:.3f} -> {after:.3f}, unquantized {exact:.3f}")
            assert abs(after - exact) < 0.05 * (before - exact)


def with_adapter(alpha):
    model = base_model()
    torch.manual_seed(0)
    config = LoraConfig(
        task_type="CAUSAL_LM", target_modules=["c_attn"], fan_in_fan_out=True, lora_alpha=alpha
    )
    return get_peft_model(model, config).eval()


def test_lora_without_adapter_of_other_alpha(server, tokenizer, tmp_path):
    initial = with_adapter(alpha=8)
    clients = train_clients(initial, tokenizer, 3, lr=3e-3)
    models = [*clients, with_adapter(alpha=32)]
    for name, model, examples in zip("abc", models, (*EXAMPLES, 100), strict=True):
        model.save_pretrained(tmp_path / name)
        server.upload(tmp_path / name, f"lora/{name}", num_examples=examples)
    server.copy(tmp_path / "a", "adapter/")

    result, folder = server.aggregate("lora/", 2, file=ADAPTER, configFrom="adapter/")

    ((key, reason),) = result.rejected.items()
    assert key.startswith("lora/c")
    assert "lora_alpha" in reason
    expected = reference.averaged(initial, clients, EXAMPLES)
    check(PeftModel.from_pretrained(base_model(), folder), tokenizer, initial, expected)
    model = copy.deepcopy(initial)
    load_aggregate(model, folder / ADAPTER)
    check(model, tokenizer, initial, expected)
