"""Ordinary mistakes in fine-tuning with transformers are named, and honest setups stay quiet."""

import json
import logging
import threading
from pathlib import Path
from types import SimpleNamespace

import pytest
import safetensors.torch
import torch
from datasets import Dataset
from peft import LoraConfig, get_peft_model
from safetensors import safe_open
from support.e2e.waiting import wait_for
from tokenizers import Tokenizer, models, pre_tokenizers
from training.live_series import PATIENCE, in_thread
from training.trainers import SETTINGS, VOCABULARY, make_trainer, tiny_gpt2
from transformers import (
    BertConfig,
    BertForSequenceClassification,
    BertForTokenClassification,
    DistilBertConfig,
    DistilBertForSequenceClassification,
    PreTrainedTokenizerFast,
)
from trl import SFTConfig, SFTTrainer

from gradsharding._coordinator.rounds.reading.header_worker import IN_PLACE_BYTES
from gradsharding._site.in_process.messages import tell
from gradsharding.client import Federation
from gradsharding.errors import UpdateError
from gradsharding.formats.metadata.preparation import LABELS, labels_mark
from gradsharding.torch import load_aggregate, save_update
from gradsharding.training import Site, federate

SITES = ["north", "south", "west"]
USUAL = ("bad", "good")
SWAPPED = ("good", "bad")
TEMPLATE = "{% for message in messages %}{{ message.content }}{% endfor %}"
TRANSFERS = pytest.mark.parametrize("options", [{}, {"compression": "Int8"}], ids=["plain", "int8"])


def classifier(labels=USUAL):
    """Return a model whose token type embeddings have as many rows as its head."""
    config = BertConfig(
        vocab_size=VOCABULARY,
        hidden_size=8,
        num_hidden_layers=1,
        num_attention_heads=2,
        intermediate_size=8,
        id2label=dict(enumerate(labels)),
    )
    return BertForSequenceClassification(config)


def tokenizer(added=("<a>", "<b>"), template=TEMPLATE):
    words = {f"w{number}": number for number in range(VOCABULARY - len(added))}
    plain = Tokenizer(models.WordLevel(words, unk_token="w0"))
    plain.pre_tokenizer = pre_tokenizers.Whitespace()
    result = PreTrainedTokenizerFast(tokenizer_object=plain, eos_token="w0", chat_template=template)
    result.add_tokens(list(added))
    return result


def sft_trainer(folder, processor=None, max_length=64, **settings):
    return SFTTrainer(
        tiny_gpt2(),
        SFTConfig(
            str(folder), **SETTINGS, max_steps=1, bf16=False, max_length=max_length, **settings
        ),
        train_dataset=Dataset.from_dict({"text": ["w1 w2 w3"] * 64}),
        processing_class=processor or tokenizer(),
    )


def take_part(series, name, model):
    """Run a site, and return what it was told."""
    told = []
    with Federation(**series.arguments(name)) as site:
        while not site.wait(poll_seconds=0.1, tell=told.append).has_ended:
            site.download(series.folder / name / "global.safetensors", tell=told.append)
            model.classifier.bias.data.add_(0.1)
            update = series.folder / name / "update.safetensors"
            site.upload(save_update(model, update, num_examples=1))
        site.download(series.folder / name / "global.safetensors", tell=told.append)
    return [message for message in told if message.startswith("warning")]


def run_trainers(series, trainers, **options):
    """Train one at a time, since accelerate's state is global. Returns the round's warnings."""
    sites = []
    for name, trainer in zip(series.members, trainers, strict=True):
        federate(trainer, steps=1, **options, **series.arguments(name))
        stepped = threading.Event()
        trainer.optimizer = torch.optim.SGD(trainer.model.parameters(), 0.1)
        trainer.optimizer.register_step_post_hook(lambda *_, event=stepped: event.set())
        sites.append(in_thread(trainer.train))
        wait_for("a step", lambda event=stepped: event.is_set() or sites[-1].done(), PATIENCE)
    for site in sites:
        site.result(PATIENCE)
    series.wait()
    return [warning.message for warning in series.results[0].warnings]


def site_warnings(caplog):
    records = [record for record in caplog.records if record.name == "gradsharding.training"]
    told = [record.getMessage() for record in records if record.levelno == logging.WARNING]
    # These two come with any tiny compressed model, and with any secure Trainer.
    return [text for text in told if not text.startswith(("downloading the full", "this secure"))]


@TRANSFERS
def test_labels_in_another_order_are_rejected(start_series, options):
    series = start_series(classifier(), SITES, 1, updates={"minCount": 2}, **options)
    sites = {"north": classifier(), "south": classifier(), "west": classifier(SWAPPED)}
    for name, model in sites.items():
        with Federation(**series.arguments(name)) as site:
            site.wait(poll_seconds=0.1)
            site.upload(save_update(model, series.folder / "update.safetensors", num_examples=1))
    series.end_round()
    series.wait()
    told = []
    with Federation(**series.arguments("west")) as site:
        site.wait(poll_seconds=0.1)
        site.download(series.folder / "final.safetensors", tell=told.append)

    assert any("west.safetensors" in text and 'is "good, bad' in text for text in told)
    manifest = json.loads(series.bucket.get("sites/1/model.safetensors.manifest.json"))
    assert [Path(row["key"]).stem for row in manifest["participants"]] == ["north", "south"]


@TRANSFERS
def test_head_that_the_series_excludes_may_have_any_labels(start_series, tmp_path, options):
    """These sites save their whole model, and leave it to the upload to omit the head."""
    classifier().save_pretrained(tmp_path / "initial")
    updates = {"tensors": {"exclude": ["classifier.*"]}, "minCount": 2}
    series = start_series(tmp_path / "initial", SITES, 1, updates=updates, **options)
    for name, labels in zip(SITES, (USUAL, SWAPPED, ("neg", "pos")), strict=True):
        with Federation(**series.arguments(name)) as site:
            site.wait(poll_seconds=0.1)
            update = series.folder / "update.safetensors"
            site.upload(save_update(classifier(labels), update, num_examples=1))
    series.wait()

    assert series.results[0].warnings == ()
    manifest = json.loads(series.bucket.get("sites/1/model.safetensors.manifest.json"))
    assert [Path(row["key"]).stem for row in manifest["participants"]] == SITES


def test_other_label_names_warn_their_site_once(start_series):
    series = start_series(classifier(), SITES, 2)
    sites = {"north": classifier(), "south": classifier(), "west": classifier(("neg", "pos"))}
    told = series.run_sites(lambda name: take_part(series, name, sites[name]))
    series.wait()

    (warning,) = series.results[0].warnings
    assert warning.code == "ConfigMismatch"
    assert [name for name in SITES if repr(name) in warning.message] == ["west"]
    (own,) = told.pop("west")
    assert told == {"north": [], "south": []}
    assert own.startswith("warning: ConfigMismatch: the sites' label names differ")
    assert "bad, good" not in own  # the others' labels


def test_two_sites_that_differ_are_both_named_despite_long_headers(start_series):
    series = start_series(classifier(), SITES[:2], 1)
    for name, labels in zip(series.members, (USUAL, ("neg", "pos")), strict=True):
        marks = labels_mark(dict(enumerate(labels)))
        metadata = {"num_examples": "1", "gradsharding.padding": "x" * IN_PLACE_BYTES, **marks}
        update = safetensors.torch.save(series.model(0), metadata)
        series.bucket.put(f"sites/1/updates/{name}.safetensors", update)
    series.wait()

    (warning,) = series.results[0].warnings
    assert "at 'north'" in warning.message
    assert "at 'south'" in warning.message


def test_secure_site_compares_its_labels_with_the_initial_model(start_series, tmp_path):
    classifier().save_pretrained(tmp_path / "initial")
    series = start_series(tmp_path / "initial", SITES, 1, secure=True)
    site = Site(classifier(SWAPPED), **series.arguments("west"))
    with pytest.raises(UpdateError, match='is "good, bad'):
        next(site.rounds())


def labels_of(model, folder, **options):
    path = save_update(model, folder / "update.safetensors", num_examples=1, **options)
    with safe_open(path, "pt") as file:
        return file.metadata().get(LABELS, "")


def test_labels_are_marked_only_with_their_head(tmp_path):
    assert labels_of(classifier(), tmp_path).startswith("bad, good")
    assert labels_of(torch.nn.DataParallel(classifier()), tmp_path).startswith("bad, good")
    assert labels_of(classifier(), tmp_path, exclude=["*.LayerNorm.*"]).startswith("bad, good")
    assert not labels_of(classifier(), tmp_path, exclude=["classifier.*"])
    assert labels_of(BertForTokenClassification(classifier().config), tmp_path)
    assert not labels_of(classifier().bert, tmp_path)
    assert not labels_of(classifier(("LABEL_0", "LABEL_1")), tmp_path)


def test_labels_of_an_adapter_are_marked(tmp_path):
    model = get_peft_model(classifier(), LoraConfig(task_type="SEQ_CLS"))
    model.save_pretrained(tmp_path / "adapter", save_embedding_layers=False)
    load_aggregate(model, tmp_path / "adapter")
    assert labels_of(model, tmp_path).startswith("bad, good")
    assert not labels_of(model, tmp_path, exclude=["*.classifier.*"])


@pytest.mark.parametrize("targets", [["q_lin"], ["q_lin", "pre_classifier"]])
def test_adapter_without_the_head_has_no_labels(tmp_path, targets):
    """The rank equals the number of labels, so ``lora_A`` has the shape of a head."""
    config = DistilBertConfig(
        vocab_size=8, dim=8, n_layers=1, n_heads=2, hidden_dim=8, id2label=dict(enumerate(USUAL))
    )
    lora = LoraConfig(r=len(USUAL), target_modules=targets)
    model = get_peft_model(DistilBertForSequenceClassification(config), lora)
    model.save_pretrained(tmp_path / "adapter", save_embedding_layers=False)
    load_aggregate(model, tmp_path / "adapter")
    assert not labels_of(model, tmp_path)


def test_vocabulary_of_bytes_does_not_stop_training(start_series, tmp_path):
    """The tokenizers of Qwen 1 and GLM-4 list their tokens as bytes."""
    series = start_series(tiny_gpt2(), ["north"], 1)
    trainer = sft_trainer(tmp_path)
    trainer.data_collator.tokenizer = SimpleNamespace(get_vocab=lambda: {b"a": 0, "<s>": 1})
    trainer.processing_class = None
    assert run_trainers(series, [trainer]) == []


@TRANSFERS
def test_added_tokens_and_template_name_their_sites(start_series, tmp_path, caplog, options):
    series = start_series(tiny_gpt2(), SITES, 1, **options)
    trainers = [
        sft_trainer(tmp_path, tokenizer(added=("<b>", "<a>"))),
        sft_trainer(tmp_path, tokenizer(template=f"w1 {TEMPLATE}")),
        sft_trainer(tmp_path),
    ]
    (message,) = run_trainers(series, trainers)

    _, *parts = message.split("the sites' ")
    named = {part.split()[0]: [name for name in SITES if repr(name) in part] for part in parts}
    assert named == {"tokenizers": ["north"], "chat": ["south"]}
    template, tokens = sorted(site_warnings(caplog))
    assert template.startswith("warning: ConfigMismatch: the sites' chat templates differ")
    assert tokens.startswith("warning: ConfigMismatch: the sites' tokenizers differ")
    assert not [name for name in SITES if repr(name) in template + tokens]


def test_sites_that_pack_to_different_lengths_all_count(start_series, tmp_path):
    series = start_series(tiny_gpt2(), SITES, 1)
    packing = {"packing": True, "packing_strategy": "wrapped"}
    trainers = [sft_trainer(tmp_path, max_length=length, **packing) for length in (64, 64, 32)]
    (message,) = run_trainers(series, trainers)
    assert "32 tokens' at 'west'" in message


@pytest.mark.parametrize(
    "options", [{}, {"compression": "Int8"}, {"secure": True}], ids=["plain", "int8", "secure"]
)
def test_sites_that_agree_are_not_warned(start_series, tmp_path, caplog, options):
    series = start_series(tiny_gpt2(), SITES, 1, **options)
    tokenizer().save_pretrained(tmp_path / "saved")
    reloaded = PreTrainedTokenizerFast.from_pretrained(tmp_path / "saved")
    unmarked = make_trainer(tmp_path, max_steps=1)  # like a site of 0.10.0
    trainers = [sft_trainer(tmp_path), sft_trainer(tmp_path, reloaded), unmarked]

    assert run_trainers(series, trainers) == []
    assert site_warnings(caplog) == []


@pytest.mark.parametrize(
    ("weighting", "num_examples"), [("NumExamples", 1000), ("Uniform", None)], ids=str
)
def test_packing_is_harmless_without_the_default_count(
    start_series, tmp_path, weighting, num_examples
):
    aggregation = {"method": "FedAvgM", "serverMomentum": 0.9, "weighting": weighting}
    series = start_series(tiny_gpt2(), SITES[:2], 1, aggregation=aggregation)
    packed = sft_trainer(tmp_path, packing=True, packing_strategy="wrapped")
    assert run_trainers(series, [sft_trainer(tmp_path), packed], num_examples=num_examples) == []


def test_warnings_are_labelled_once_if_logging_is_not_configured(monkeypatch, capsys):
    monkeypatch.setattr(logging.getLogger("gradsharding"), "propagate", False)
    monkeypatch.setattr(logging.getLogger("gradsharding"), "handlers", [])
    tell("first")
    tell("warning: second")
    logging.getLogger("gradsharding.client").warning("third")

    lines = capsys.readouterr().err.splitlines()
    assert lines == [f"gradsharding: warning: {word}" for word in ("first", "second", "third")]


@pytest.mark.parametrize(
    ("settings", "count"),
    [
        ({"warmup_steps": 10}, 1),
        ({"warmup_steps": 3}, 0),
        ({"warmup_steps": 10, "lr_scheduler_type": "constant"}, 0),
    ],
)
def test_series_that_ends_within_the_warmup_warns(start_series, tmp_path, caplog, settings, count):
    series = start_series(tiny_gpt2(), ["north"], 2)
    trainer = make_trainer(tmp_path, max_steps=100, **settings)
    federate(trainer, steps=2, **series.arguments("north"))
    trainer.train()

    told = site_warnings(caplog)
    assert len(told) == count
    assert all("step 4" in message and "10 steps of warmup" in message for message in told)
