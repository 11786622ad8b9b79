"""Cases that test_torch.py runs with tiny models of transformers, PEFT and Opacus."""

import copy
import json

import opacus
import peft
import torch
import transformers
from cases import memory_below, metadata, rejected, run_cases, same, warned
from safetensors.torch import load_file

from gradsharding.errors import ModelWarning
from gradsharding.formats.model_config import marked_meaning, meaning_of
from gradsharding.torch import load_aggregate, save_update

SIZES = {
    "hidden_size": 8,
    "intermediate_size": 12,
    "num_hidden_layers": 2,
    "num_attention_heads": 2,
}
TOKENS = torch.tensor([[1, 2, 3]])


def vit():
    config = transformers.ViTConfig(image_size=4, patch_size=2, **SIZES)
    return transformers.ViTForImageClassification(config).eval()


def mixtral():
    """Its files have each expert's own tensors, and it has more than ten experts to order."""
    config = transformers.MixtralConfig(
        vocab_size=16, num_key_value_heads=2, num_local_experts=12, **SIZES
    )
    return transformers.MixtralForCausalLM(config).eval()


def gpt2():
    torch.manual_seed(0)
    config = transformers.GPT2Config(vocab_size=16, n_positions=8, n_embd=8, n_layer=1, n_head=2)
    return transformers.GPT2LMHeadModel(config).eval()


def lora(**options):
    return peft.LoraConfig(r=2, target_modules=["c_attn"], fan_in_fan_out=True, **options)


def trained(model):
    with torch.no_grad():
        for parameter in model.parameters():
            if parameter.requires_grad:
                parameter += torch.randn_like(parameter) / 4
    return model.eval()


def case_loop_with_save_pretrained(folder):
    for build in (vit, mixtral):
        start, model, path = build(), build(), folder / "u.safetensors"
        initial, result = folder / f"{build.__name__}-0", folder / f"{build.__name__}-1"
        start.save_pretrained(initial, max_shard_size="4KB")
        assert (initial / "model.safetensors.index.json").exists()
        assert load_aggregate(model, initial) == sorted(model.state_dict())
        same(model.state_dict(), start.state_dict())

        model = trained(copy.deepcopy(model))
        model.save_pretrained(result)
        expected = load_file(result / "model.safetensors")
        assert expected.keys() != model.state_dict().keys(), "transformers should rename tensors"
        same(load_file(save_update(model, path, num_examples=1)), expected)
        save_update(model, result / "model.safetensors", num_examples=1)
        loaded = type(model).from_pretrained(result)
        same(loaded.state_dict(), model.state_dict())
        same(load_file(save_update(loaded, path, num_examples=1, like=initial)), expected)

        save_update(loaded, path, num_examples=1, as_delta=initial)
        assert load_file(path).keys() == expected.keys()
        load_aggregate(start, path, as_delta=True)
        torch.testing.assert_close(start.state_dict(), model.state_dict())


def case_own_names_are_kept(folder):
    for model in (vit(), mixtral()):
        file = save_update(model, folder / "u.safetensors", num_examples=1)
        same(load_file(file), model.state_dict())
        model.save_pretrained(folder / "saved")
        load_aggregate(model, folder / "saved")
        load_aggregate(model, file)
        same(load_file(save_update(model, file, num_examples=1)), model.state_dict())


def case_patterns_match_both_names(folder):
    for model, patterns in (
        (vit(), ("*.q_proj.*", "*.query.*")),
        (mixtral(), ("*.down_proj", "*.w2.*")),
    ):
        model.save_pretrained(folder / "saved")
        load_aggregate(model, folder / "saved")
        files = [
            load_file(save_update(model, folder / f"{n}.safetensors", num_examples=1, exclude=one))
            for n, one in enumerate(patterns)
        ]
        names = load_file(folder / "saved/model.safetensors")
        kept = {name for name in names if patterns[1].strip("*") not in name}
        assert set(files[0]) == set(files[1]) == kept != set(names)


def case_backbone_loads_with_or_without_head(folder):
    source, model = mixtral(), mixtral()
    source.model.save_pretrained(folder / "backbone")
    with warned("PartialLoad", "'lm_head.weight'"):
        load_aggregate(model, folder / "backbone", strict=False)
    same(model.model.state_dict(), source.model.state_dict())
    update = load_file(save_update(model, folder / "u.safetensors", num_examples=1))
    del update["lm_head.weight"]
    same(update, load_file(folder / "backbone/model.safetensors"))

    outer = torch.nn.DataParallel(torch.nn.Sequential(mixtral().model))
    load_aggregate(outer, folder / "backbone")
    same(outer.module[0].state_dict(), source.model.state_dict())


def case_incomplete_experts_are_rejected(folder):
    mixtral().save_pretrained(folder)
    tensors = load_file(folder / "model.safetensors")
    file = save_update(tensors, folder / "u.safetensors", num_examples=1, exclude="*.3.w1.*")
    rejected("experts", load_aggregate, mixtral(), file)


def case_experts_are_converted_a_layer_at_a_time(folder):
    sizes = SIZES | {"hidden_size": 128, "intermediate_size": 1024, "num_hidden_layers": 24}
    config = transformers.MixtralConfig(
        vocab_size=16, num_key_value_heads=2, num_local_experts=4, **sizes
    )
    model = transformers.MixtralForCausalLM(config)
    model.save_pretrained(folder)
    base = folder / "model.safetensors"
    with memory_below(base.stat().st_size // 2):
        load_aggregate(model, base)
        update = save_update(model, folder / "u.safetensors", num_examples=1)
    same(load_file(update), load_file(base))
    base.unlink()
    update.unlink()


def case_loop_with_adapter_files(folder):
    for number, config in enumerate(
        (
            lora(),
            lora(use_dora=True, bias="lora_only", modules_to_save=["ln_f"]),
            peft.PromptTuningConfig(task_type="CAUSAL_LM", num_virtual_tokens=2),
        )
    ):
        initial, result = folder / f"{number}-initial", folder / f"{number}-result"
        start = trained(peft.get_peft_model(gpt2(), copy.deepcopy(config)))
        start.save_pretrained(initial)
        model = peft.get_peft_model(gpt2(), config, adapter_name="mine").eval()
        load_aggregate(model, initial / "adapter_model.safetensors")
        assert torch.equal(model(TOKENS).logits, start(TOKENS).logits)

        trained(model)
        start.save_pretrained(result)
        file = save_update(model, result / "adapter_model.safetensors", num_examples=1)
        same(load_file(file), peft.get_peft_model_state_dict(model, adapter_name="mine"))
        text = (initial / "adapter_config.json").read_bytes()
        assert marked_meaning(metadata(file)) == meaning_of({"adapter_config.json": text})
        loaded = peft.PeftModel.from_pretrained(gpt2(), result)
        assert torch.equal(loaded(TOKENS).logits, model(TOKENS).logits)

        delta = save_update(loaded, folder / "d.safetensors", num_examples=1, as_delta=initial)
        load_aggregate(start, delta, as_delta=True)
        torch.testing.assert_close(start(TOKENS).logits, model(TOKENS).logits)


def case_adapter_added_by_transformers(folder):
    source, model = gpt2(), gpt2()
    source.add_adapter(lora())
    model.add_adapter(lora())
    trained(source).save_pretrained(folder / "adapter")
    load_aggregate(model, folder / "adapter")
    same(model.state_dict(), source.state_dict())
    file = save_update(model, folder / "u.safetensors", num_examples=1)
    same(load_file(file), load_file(folder / "adapter/adapter_model.safetensors"))


def case_whole_peft_model_keeps_its_names(folder):
    model = peft.get_peft_model(gpt2(), lora())
    file = save_update(model, folder / "u.safetensors", num_examples=1)
    load_aggregate(model, file)
    names = set(load_file(save_update(model, file, num_examples=1)))
    assert names == set(model.state_dict()) - {"base_model.model.lm_head.weight"}


def case_adapter_mismatches_are_reported(folder):
    model, path = peft.get_peft_model(gpt2(), lora(lora_alpha=1)), folder / "u.safetensors"
    peft.get_peft_model(gpt2(), lora(lora_alpha=4)).save_pretrained(folder / "adapter")
    rejected("'lora_alpha' is 1 instead of 4", load_aggregate, model, folder / "adapter")
    with warned("ConfigMismatch", "'lora_alpha' is 1 instead of 4"):
        load_aggregate(model, folder / "adapter", strict=False)
    model.transformer.ln_f.bias.requires_grad_()
    with warned("TensorsLeftOut", "ln_f.bias"):
        save_update(model, path, num_examples=1)
    assert json.loads(metadata(path)["gradsharding.config"])["lora_alpha"] == 1
    save_update(load_file(path), folder / "b.safetensors", num_examples=1, include="*lora_B*")
    rejected("missing.*lora_A", load_aggregate, model, folder / "b.safetensors")

    config = peft.PromptEncoderConfig(task_type="CAUSAL_LM", num_virtual_tokens=2)
    model = peft.get_peft_model(gpt2(), config)
    model.save_pretrained(folder / "prompt")
    rejected("'prompt_embeddings'.*set_peft", load_aggregate, model, folder / "prompt")


def case_own_peft_config_attribute_is_ignored(folder):
    for config in (lora(), {"r": 2}, "lora.yaml"):
        trainer, plain = torch.nn.Module(), gpt2()
        trainer.model = peft.get_peft_model(gpt2(), lora(lora_alpha=3))
        trainer.peft_config = plain.peft_config = config
        file = save_update(trainer, folder / "u.safetensors", num_examples=1)
        assert marked_meaning(metadata(file))["lora_alpha"] == 3
        assert marked_meaning(metadata(save_update(plain, file, num_examples=1))) is None


def case_model_inside_several_adapters_is_saved(folder):
    model = peft.get_peft_model(gpt2(), lora())
    model.add_adapter("other", lora())
    file = save_update(model.get_base_model(), folder / "u.safetensors", num_examples=1)
    assert load_file(file).keys() == dict(model.get_base_model().named_parameters()).keys()


def case_like_without_common_tensors_is_rejected(folder):
    model, path = peft.get_peft_model(gpt2(), lora()), folder / "u.safetensors"
    model.save_pretrained(folder / "adapter")
    for source in (model.state_dict(), torch.nn.Linear(2, 2)):
        rejected(
            "adapter.*like", save_update, source, path, num_examples=1, like=folder / "adapter"
        )
    assert not path.exists()


def case_opacus_model_has_plain_names(folder):
    source, plain = torch.nn.Linear(3, 2), torch.nn.Linear(3, 2)
    model = opacus.GradSampleModule(plain)
    file = save_update(source, folder / "u.safetensors", num_examples=1)
    load_aggregate(model, file)
    same(load_file(save_update(model, file, num_examples=1)), source.state_dict())


if __name__ == "__main__":
    run_cases(globals(), strict=ModelWarning)
