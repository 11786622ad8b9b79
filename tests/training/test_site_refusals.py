"""A site refuses a model or tokenizer that would give a wrong result, and accepts honest ones."""

from functools import partial

import pytest
import safetensors.torch
import torch
from datasets import Dataset
from peft import LoraConfig, PeftModel, get_peft_model, get_peft_model_state_dict
from support.e2e.waiting import wait_for
from tokenizers import Tokenizer, models, pre_tokenizers
from training.live_series import PATIENCE
from training.regression import Learner, make_model
from training.trainers import (
    SETTINGS,
    VOCABULARY,
    assert_holds,
    header_of,
    make_trainer,
    tiny_gpt2,
    told,
)
from transformers import (
    BertConfig,
    BertForSequenceClassification,
    GPT2LMHeadModel,
    PreTrainedTokenizerFast,
    RobertaConfig,
    RobertaModel,
)
from trl import SFTConfig, SFTTrainer

from gradsharding._site.training.trainer.texts import size_of
from gradsharding.errors import ModelWarning, SettingsError, UpdateError
from gradsharding.formats.metadata import preparation
from gradsharding.formats.metadata.content import PERTURBED
from gradsharding.torch import load_aggregate, save_update
from gradsharding.training import Site, federate

TINY = {
    "vocab_size": VOCABULARY,
    "hidden_size": 8,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "intermediate_size": 8,
}
TOKENS = torch.tensor([[3, 4, 5]])


def adapted(targets=("c_attn",), **options):
    config = LoraConfig(target_modules=list(targets), fan_in_fan_out=True, **options)
    return get_peft_model(tiny_gpt2(), config)


def adapter_folder(folder):
    """Save an adapter under the file name that ``LiveSeries`` reads, and PEFT's own."""
    adapted().save_pretrained(folder, save_embedding_layers=False)
    (folder / "model.safetensors").hardlink_to(folder / "adapter_model.safetensors")
    return folder


def train(series, folder, model=None, tokenizer=None, **options):
    trainer = make_trainer(folder, model)
    trainer.processing_class = tokenizer
    federate(trainer, steps=2, **options, **series.arguments("north"))
    trainer.train()


def take_part(series, model, step, **options):
    with Site(model, **options, **series.arguments("north")) as site:
        for _ in site.rounds():
            step()
            site.submit(num_examples=1)


@pytest.mark.parametrize("overlap", [False, True])
def test_further_lora_targets_are_refused_and_the_series_config_works(
    start_series, tmp_path, caplog, overlap
):
    initial = adapter_folder(tmp_path / "initial")
    series = start_series(initial, ["north"], 1)
    with pytest.raises(UpdateError, match=r"c_fc\.lora_A"):
        train(series, tmp_path, adapted(["c_attn", "c_fc"]), overlap=overlap)
    assert not series.has_update(1, "north")

    model = PeftModel.from_pretrained(tiny_gpt2(), initial, is_trainable=True)
    train(series, tmp_path, model, overlap=overlap)
    assert series.wait().succeeded
    assert told(caplog) == []


def test_head_that_the_series_lacks_is_refused_until_it_is_frozen(start_series):
    body = {name: value for name, value in make_model().state_dict().items() if name[0] == "0"}
    series = start_series(body, ["north"], 2)
    model = make_model("north")
    with pytest.raises(UpdateError, match=r"'2\.bias', '2\.weight'"):
        take_part(series, model, Learner(model, "north").step)

    model[2].requires_grad_(False)
    take_part(series, model, Learner(model, "north").step)
    assert series.wait().succeeded


@pytest.mark.parametrize("has_optimizer", [False, True])
def test_unused_pooler_is_accepted(start_series, caplog, has_optimizer):
    config = RobertaConfig(**TINY)
    series = start_series(RobertaModel(config, add_pooling_layer=False), ["north"], 2)
    model = RobertaModel(config)
    optimizer = torch.optim.AdamW(model.parameters(), weight_decay=0.1)

    def step():
        optimizer.zero_grad()
        model(TOKENS).last_hidden_state[..., 0].sum().backward()
        optimizer.step()

    take_part(series, model, step, optimizer=optimizer if has_optimizer else None)
    assert series.wait().succeeded
    assert told(caplog) == []


def test_head_that_is_excluded_by_its_name_in_the_adapter_survives_a_restart(start_series, caplog):
    def classifier():
        model = BertForSequenceClassification(BertConfig(**TINY))
        return get_peft_model(model, LoraConfig(task_type="SEQ_CLS"))

    names = [f"base_model.model.classifier.{kind}" for kind in ("weight", "bias")]
    initial = get_peft_model_state_dict(classifier(), save_embedding_layers=False)
    series = start_series(initial, ["north"], 2, updates={"tensors": {"exclude": names}})
    for number in (1, 2):
        wait_for("the round", partial(series.is_collecting, number), PATIENCE)
        model = classifier()
        with Site(model, **series.arguments("north")) as site:
            assert next(site.rounds()).number == number
            model(TOKENS, labels=torch.tensor([1])).loss.backward()
            torch.optim.SGD(model.parameters(), 0.1).step()
            site.submit(num_examples=1)

    assert series.wait().succeeded
    assert all("leaves the series" in message for message in told(caplog))


def test_personal_adapter_may_train(start_series, tmp_path):
    series = start_series(adapter_folder(tmp_path), ["north"], 2)
    model = adapted()
    model.add_adapter("personal", LoraConfig(target_modules=["c_fc"], fan_in_fan_out=True))
    model.requires_grad_(False)
    trained = [tensor for name, tensor in model.named_parameters() if "lora_" in name]
    for tensor in trained:
        tensor.requires_grad_()

    take_part(series, model, lambda: [tensor.data.add_(0.1) for tensor in trained])
    assert series.wait().succeeded


def test_other_alpha_is_refused_but_other_dropout_is_not(start_series, tmp_path, caplog):
    series = start_series(adapter_folder(tmp_path / "initial"), ["north"], 1)
    with pytest.raises(UpdateError, match="'lora_alpha' is 32 instead of 8"):
        train(series, tmp_path, adapted(lora_alpha=32))
    assert not series.has_update(1, "north")

    train(series, tmp_path, adapted(lora_dropout=0.3))
    assert series.wait().succeeded
    assert told(caplog) == []


def labeled(*labels):
    return BertForSequenceClassification(BertConfig(**TINY, id2label=dict(enumerate(labels))))


@pytest.mark.parametrize(
    ("right", "wrong", "field"),
    [
        (adapted, partial(adapted, lora_alpha=32), "lora_alpha"),
        (partial(labeled, "bad", "good"), partial(labeled, "good", "bad"), "id2label"),
    ],
    ids=["adapter", "labels"],
)
def test_site_that_joins_later_is_compared_with_the_series_config(
    start_series, tmp_path, right, wrong, field
):
    if right is adapted:
        adapter_folder(tmp_path)
    else:
        right().save_pretrained(tmp_path)
    series = start_series(tmp_path, ["north"], 2)
    with Site(right(), **series.arguments("north")) as site:
        next(site.rounds())
        site.submit(num_examples=1)
    wait_for("the round", partial(series.is_collecting, 2), PATIENCE)
    with (
        pytest.raises(UpdateError, match=field),
        Site(wrong(), **series.arguments("north")) as site,
    ):
        next(site.rounds())

    take_part(series, right(), lambda: None)
    assert series.wait().succeeded


@pytest.mark.parametrize("is_folder", [False, True], ids=["update", "folder"])
def test_strict_load_refuses_another_order_of_labels(tmp_path, is_folder):
    saved = labeled("bad", "good")
    if is_folder:
        saved.save_pretrained(tmp_path)
        path = tmp_path
    else:
        path = save_update(saved, tmp_path / "model.safetensors", num_examples=1)
    swapped = labeled("good", "bad")
    before = {name: value.clone() for name, value in swapped.state_dict().items()}
    with pytest.raises(UpdateError, match="id2label"):
        load_aggregate(swapped, path)
    assert_holds(swapped, before)

    with pytest.warns(ModelWarning, match="id2label"):
        load_aggregate(swapped, path, strict=False)
    model = labeled("bad", "good")
    load_aggregate(model, path)
    assert_holds(model, saved.state_dict())


def untied_gpt2():
    config = tiny_gpt2().config
    config.tie_word_embeddings = False
    return GPT2LMHeadModel(config)


@pytest.mark.parametrize("first_round", [1, 2], ids=["initial model", "aggregate"])
def test_tied_model_is_refused_by_an_untied_series(start_series, tmp_path, first_round):
    series = start_series(untied_gpt2(), ["north"], 2)
    if first_round == 2:
        with Site(untied_gpt2(), **series.arguments("north")) as site:
            next(site.rounds())
            site.submit(num_examples=1)
    wait_for("the round", partial(series.is_collecting, first_round), PATIENCE)
    with pytest.raises(UpdateError, match=r"lm_head\.weight.*tie_word_embeddings=False"):
        train(series, tmp_path)

    model = untied_gpt2()
    train(series, tmp_path, model)
    assert_holds(model, series.model(2))


def with_changed_copies(folder, change, metadata=None):
    tensors = {name: value.clone() for name, value in tiny_gpt2().state_dict().items()}
    for name in ("lm_head.weight", "transformer.wte.weight"):
        tensors[name][:4] += change * torch.randn(4, 8)
    safetensors.torch.save_file(tensors, folder / "model.safetensors", metadata)
    return folder / "model.safetensors"


def test_copies_of_a_tie_may_share_a_nan(tmp_path):
    path = with_changed_copies(tmp_path, torch.nan)
    assert "lm_head.weight" in load_aggregate(tiny_gpt2(seed=1), path)


@pytest.mark.parametrize(("noise", "as_delta"), [(1e-3, False), (1, True)])
def test_copies_of_a_tie_that_a_rounds_noise_explains_only_warn(tmp_path, noise, as_delta):
    path = with_changed_copies(tmp_path, noise, {"gradsharding.num_examples": "3"})
    with pytest.warns(ModelWarning, match=r"lm_head\.weight"):
        assert "lm_head.weight" in load_aggregate(tiny_gpt2(seed=1), path, as_delta=as_delta)

    path = with_changed_copies(tmp_path, noise)
    with pytest.raises(UpdateError, match=r"lm_head\.weight"):
        load_aggregate(tiny_gpt2(seed=1), path, as_delta=as_delta)


@pytest.mark.parametrize(
    ("share", "mark", "is_refused"), [(0.3, None, True), (0.05, None, False), (0.9, "noise", False)]
)
def test_copies_of_a_tie_may_differ_by_a_tenth_unless_marked(tmp_path, share, mark, is_refused):
    tensors = {name: value.clone() for name, value in tiny_gpt2().state_dict().items()}
    tensors["lm_head.weight"] *= 1 + share
    metadata = {"gradsharding.num_examples": "3"} | ({PERTURBED: mark} if mark else {})
    path = tmp_path / "model.safetensors"
    safetensors.torch.save_file(tensors, path, metadata)
    report = partial(pytest.raises, UpdateError) if is_refused else pytest.warns
    with report(match=r"lm_head\.weight"):
        load_aggregate(tiny_gpt2(seed=1), path)
    untied = untied_gpt2()
    load_aggregate(untied, path)
    assert_holds(untied, tensors)


def words(order=range(VOCABULARY - 2), added=()):
    vocabulary = {f"w{word}": number for number, word in enumerate(order)}
    plain = Tokenizer(models.WordLevel(vocabulary, unk_token="w0"))
    plain.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer = PreTrainedTokenizerFast(tokenizer_object=plain, eos_token="w0", pad_token="w0")
    tokenizer.add_tokens(list(added))
    return tokenizer


SHUFFLED = [0, 2, 1, *range(3, VOCABULARY - 2)]


@pytest.mark.parametrize("kind", ["plain", "adapter", pytest.param("int8", marks=pytest.mark.soak)])
def test_other_token_ids_are_refused_but_added_tokens_are_not(start_series, tmp_path, kind):
    initial = tmp_path / "initial"
    if kind == "adapter":
        adapter_folder(initial)
    else:
        tiny_gpt2().save_pretrained(initial)
    words().save_pretrained(initial)
    series = start_series(
        initial, ["north"], 2, **{"compression": "Int8"} if kind == "int8" else {}
    )
    new_model = adapted if kind == "adapter" else tiny_gpt2
    with pytest.raises(SettingsError, match="'w1', 'w2'"):
        train(series, tmp_path, new_model(), words(SHUFFLED))
    assert not series.has_update(1, "north")

    tokenizer = PreTrainedTokenizerFast.from_pretrained(initial)
    tokenizer.add_tokens(["<site>"])
    train(series, tmp_path, new_model(), tokenizer)
    base = preparation.short_digest(words().get_vocab())
    assert header_of(series, 1)[preparation.BASE_VOCABULARY] == base
    assert series.wait().succeeded


def test_site_with_excluded_embeddings_may_have_its_own_tokenizer(start_series, tmp_path, caplog):
    tiny_gpt2().save_pretrained(tmp_path / "initial")
    words().save_pretrained(tmp_path / "initial")
    updates = {"tensors": {"exclude": ["*.wte.*"]}}
    series = start_series(tmp_path / "initial", ["north"], 2, updates=updates)
    train(series, tmp_path, tokenizer=words(SHUFFLED))

    assert preparation.BASE_VOCABULARY not in header_of(series, 1)
    assert series.wait().succeeded
    assert told(caplog) == []


@pytest.mark.parametrize(
    ("settings", "count", "unit"),
    [
        ({}, "64", "texts"),
        ({"packing": True}, "64", "texts"),
        ({"packing": True, "packing_strategy": "wrapped"}, "4", "packed sequences of 64 tokens"),
    ],
    ids=["plain", "packed", "wrapped"],
)
def test_weight_counts_texts_unless_the_packing_hides_them(
    start_series, tmp_path, settings, count, unit
):
    series = start_series(tiny_gpt2(), ["north"], 1)
    trainer = SFTTrainer(
        tiny_gpt2(),
        SFTConfig(str(tmp_path), **SETTINGS, bf16=False, max_length=64, **settings),
        train_dataset=Dataset.from_dict({"text": ["w1 w2 w3 "] * 64}),
        processing_class=words(),
    )
    federate(trainer, steps=1, **series.arguments("north"))
    trainer.train()

    header = header_of(series, 1)
    assert (header["num_examples"], header[preparation.COUNT_UNIT]) == (count, unit)


def test_own_column_of_lengths_is_not_taken_for_packing():
    assert size_of(Dataset.from_dict({"seq_lengths": [5, 7, 9]})) == 3
