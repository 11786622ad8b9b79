"""Ordinary slips of a site, with checkpoints from the Hub. Each error's remedy is followed."""

import shutil
from contextlib import ExitStack

import pytest
import timm
import torch
from huggingface_hub import hf_hub_download
from models.training import digits
from peft import LoraConfig, PeftModel, get_peft_model, get_peft_model_state_dict
from training.live_series import LiveSeries
from training.trainers import SETTINGS, assert_holds, told
from transformers import (
    AutoModel,
    AutoModelForCausalLM,
    AutoModelForSeq2SeqLM,
    AutoModelForSequenceClassification,
    AutoTokenizer,
    Trainer,
    TrainingArguments,
)

from gradsharding.errors import SettingsError, UpdateError
from gradsharding.torch import load_aggregate, save_update
from gradsharding.training import Site, federate

pytestmark = pytest.mark.server

ENCODER = "sentence-transformers/all-MiniLM-L6-v2"
REVIEWS = {"a wonderful film": 1, "a terrible film": 0, "wonderful acting": 1, "terrible plot": 0}


@pytest.fixture
def start_series(seaweedfs, tmp_path):
    with ExitStack() as stack:

        def start(initial, rounds, **changes):
            series = LiveSeries(seaweedfs, tmp_path, initial, ["north"], rounds, **changes)
            return stack.enter_context(series)

        yield start


def classifier(labels=("bad", "good")):
    torch.manual_seed(0)
    return AutoModelForSequenceClassification.from_pretrained(
        ENCODER, num_hidden_layers=2, id2label=dict(enumerate(labels))
    )


def adapted(targets=("query", "value"), **options):
    config = LoraConfig(task_type="SEQ_CLS", target_modules=list(targets), **options)
    return get_peft_model(classifier(), config)


def trainer_of(folder, model, tokenizer, **settings):
    data = [{**tokenizer(text), "labels": label} for text, label in REVIEWS.items()]
    arguments = TrainingArguments(str(folder / "run"), **SETTINGS | settings)
    return Trainer(model, arguments, train_dataset=data, processing_class=tokenizer)


def train(series, model, tokenizer):
    """Train without ``max_steps``. The default three epochs have only six steps."""
    trainer = trainer_of(series.folder, model, tokenizer)
    federate(trainer, steps=8, **series.arguments("north"))
    return trainer.train()


def test_adapter_site_is_refused_until_it_uses_the_series_files(start_series, tmp_path, caplog):
    initial = tmp_path / "initial"
    tokenizer = AutoTokenizer.from_pretrained(ENCODER)
    tokenizer.save_pretrained(initial)
    adapted().save_pretrained(initial)
    shutil.copy(initial / "adapter_model.safetensors", initial / "model.safetensors")
    series = start_series(initial, 3)

    with pytest.raises(UpdateError, match=r"key\.lora_A"):
        train(series, adapted(["query", "key", "value"]), tokenizer)
    with pytest.raises(UpdateError, match="'lora_alpha' is 32 instead of 8"):
        train(series, adapted(lora_alpha=32), tokenizer)
    with pytest.raises(SettingsError, match="other IDs"):
        train(series, adapted(), AutoTokenizer.from_pretrained("google-bert/bert-base-cased"))
    assert not series.has_update(1, "north")

    model = PeftModel.from_pretrained(classifier(), initial, is_trainable=True)
    own_tokenizer = AutoTokenizer.from_pretrained(initial)
    own_tokenizer.add_tokens(["<ward>"])
    assert train(series, model, own_tokenizer).global_step == 24
    assert series.wait().succeeded
    assert told(caplog) == []

    (tmp_path / "final.safetensors").write_bytes(series.bucket.get("sites/3/model.safetensors"))
    published = adapted(lora_dropout=0.2).eval()
    load_aggregate(published, tmp_path / "final.safetensors")
    inputs = tokenizer(list(REVIEWS), padding=True, return_tensors="pt")
    logits = published(**inputs).logits
    plain = PeftModel.from_pretrained(classifier(), initial, is_trainable=True)
    untrained = plain.eval()(**inputs).logits
    trainer_of(tmp_path, plain, tokenizer, max_steps=24).train()
    expected = plain.eval()(**inputs).logits
    torch.testing.assert_close(logits, expected)
    assert not expected.allclose(untrained, atol=1e-3)


def test_strict_load_needs_the_order_of_labels(tmp_path):
    saved = classifier()
    path = save_update(saved, tmp_path / "model.safetensors", num_examples=1)
    with pytest.raises(UpdateError, match="id2label"):
        load_aggregate(classifier(("good", "bad")), path)
    model = classifier()
    model.classifier.reset_parameters()
    load_aggregate(model, path)
    assert_holds(model, saved.state_dict())


@pytest.mark.parametrize(
    ("kind", "name"),
    [
        (AutoModelForCausalLM, "distilbert/distilgpt2"),
        (AutoModelForSeq2SeqLM, "google-t5/t5-small"),
    ],
)
def test_ties_of_a_checkpoint_load_but_untied_weights_do_not(tmp_path, kind, name):
    model = kind.from_pretrained(name)
    load_aggregate(model, hf_hub_download(name, "model.safetensors"), strict=False)
    tensors = {name: tensor.clone() for name, tensor in model.state_dict().items()}
    path = tmp_path / "model.safetensors"
    load_aggregate(model, save_update(tensors, path, num_examples=1))

    tensors["lm_head.weight"] = tensors["lm_head.weight"].flip(0)
    save_update(tensors, path, num_examples=1)
    with pytest.raises(UpdateError, match=r"lm_head\.weight"):
        load_aggregate(model, path)
    model.lm_head.weight = torch.nn.Parameter(model.lm_head.weight.detach().clone())
    load_aggregate(model, path)
    assert_holds(model, tensors)


def take_part(series, model, loss):
    optimizer = torch.optim.AdamW(model.parameters())
    with Site(model, optimizer=optimizer, **series.arguments("north")) as site:
        for _ in site.rounds():
            optimizer.zero_grad()
            loss(model).backward()
            optimizer.step()
            site.submit(num_examples=1)


def test_pooler_that_the_checkpoint_lacks_may_stay_unused(start_series, caplog):
    model = AutoModel.from_pretrained("FacebookAI/roberta-base", num_hidden_layers=1)
    model.embeddings.requires_grad_(False)
    layer = {name: value for name, value in model.state_dict().items() if "encoder." in name}
    series = start_series(layer, 1)
    tokens = torch.tensor([[0, 100, 2]])
    with pytest.raises(UpdateError, match=r"pooler\.dense"):
        take_part(series, model, lambda one: one(tokens).pooler_output.sum())

    take_part(series, model, lambda one: one(tokens).last_hidden_state[..., 0].sum())
    assert series.wait().succeeded
    assert told(caplog) == []


@pytest.mark.parametrize("remedy", ["eval", "modules_to_save", "exclude"])
def test_batch_norm_must_not_train_outside_the_adapter(start_series, caplog, remedy):
    def resnet(saved=()):
        base = timm.create_model("resnet18.a1_in1k", pretrained=True, num_classes=10)
        config = LoraConfig(target_modules=["conv2"], modules_to_save=["fc", *saved])
        return get_peft_model(base, config)

    def loss(model):
        images, labels = digits(32)
        return torch.nn.functional.cross_entropy(model(images[:8]), labels[:8])

    model = resnet(["bn1", "bn2", "downsample.1"] if remedy == "modules_to_save" else [])
    updates = {"tensors": {"exclude": ["*.running_*"]}} if remedy == "exclude" else {}
    series = start_series(get_peft_model_state_dict(model), 2, updates=updates)
    if remedy == "eval":
        with pytest.raises(UpdateError, match="running_mean"):
            take_part(series, resnet().train(), loss)

    take_part(series, model.train(remedy != "eval"), loss)
    assert series.wait().warnings == ()
    assert told(caplog) == []
