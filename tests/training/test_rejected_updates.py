"""What a round makes of the files that transformers, PEFT and their users really write."""

import copy

import pytest
import safetensors.torch
import torch
import transformers
from datasets import Dataset
from peft import LoraConfig, get_peft_model
from support.round_fixtures import bucket, store
from support.round_kit import PREFIX
from support.small_updates import collect, put, reasons, weights
from tokenizers import Tokenizer, models, pre_tokenizers
from training.trainers import SETTINGS, VOCABULARY, tiny_gpt2
from trl import SFTConfig, SFTTrainer

from gradsharding import sdk
from gradsharding._site.training.trainer.texts import preparation_marks, size_of, vocabulary_mark
from gradsharding._site.transport.sources.model_folder import config_metadata
from gradsharding.errors import UpdateError
from gradsharding.formats.metadata.preparation import LABELS
from gradsharding.torch import save_update

# Older PEFT warns when it saves the adapter of a new model.
pytestmark = pytest.mark.filterwarnings("ignore:Could not find a config file")

__all__ = ["bucket", "store"]

START = "start/model.safetensors"
SERIES = {"updates_model": {"key": START}, "output_configFrom": "start/"}
SIZES = {"hidden_size": 32, "intermediate_size": 32, "num_attention_heads": 2}
ENCODER = SIZES | {"num_hidden_layers": 2}
TEXT = ENCODER | {"vocab_size": 64, "max_position_embeddings": 16}
USUAL = {0: "bad", 1: "good"}
SWAPPED = {0: "good", 1: "bad"}


@pytest.fixture
def start(bucket, tmp_path):
    """Store a model's folder as ``init`` does, and return its local path."""

    def save(model):
        folder = tmp_path / "start"
        model.save_pretrained(folder)
        for path in folder.glob("*.json"):
            bucket.put(f"start/{path.name}", path.read_bytes())
        (weights,) = folder.glob("*.safetensors")
        tensors = safetensors.torch.load_file(weights)
        bucket.put(START, safetensors.torch.save(tensors, config_metadata(folder)))
        return folder

    return save


@pytest.fixture
def rejected(bucket, tmp_path):
    """Save each model as an update, and return the round's reasons by position."""

    def judge(*models, changes=None, **options):
        for number, model in enumerate(models):
            path = save_update(model, tmp_path / "update.safetensors", num_examples=1, **options)
            bucket.put(f"{PREFIX}{number}.safetensors", path.read_bytes())
        found = collect(bucket, **SERIES, **(changes or {}))
        return {int(key[0]): reason for key, reason in reasons(found).items()}

    return judge


def bert(kind=transformers.BertForSequenceClassification, seed=0, **config):
    torch.manual_seed(seed)
    return kind(transformers.BertConfig(**TEXT, **config))


def test_sites_that_save_only_their_head_are_rejected_until_it_is_selected(start, rejected):
    model = bert()
    start(model)
    (reason,) = rejected(model, include=["classifier.*"]).values()
    assert "updates.tensors.include" in reason
    selected = {"updates_tensors": {"include": ["classifier.*"]}}
    assert rejected(model, include=["classifier.*"], changes=selected) == {}
    assert rejected(model) == {}


@pytest.mark.parametrize(
    "kind", ["BertForSequenceClassification", "BertForTokenClassification", "BertForMaskedLM"]
)
def test_sites_may_add_a_head_or_drop_the_pooler(start, rejected, kind):
    folder = start(bert(transformers.BertForPreTraining))
    assert rejected(getattr(transformers, kind).from_pretrained(folder)) == {}


def test_sites_may_rename_gamma(start, rejected, bucket):
    model = bert()
    start(model)
    tensors = model.state_dict()
    old = {name.replace("Norm.weight", "Norm.gamma"): values for name, values in tensors.items()}
    bucket.put(START, safetensors.torch.save(old))
    assert rejected(model) == {}


def test_tied_copies_may_be_on_either_side(start, rejected, bucket):
    sizes = {"d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 1, "num_heads": 2}
    model = transformers.T5ForConditionalGeneration(transformers.T5Config(**sizes))
    start(model)
    copies = {name: values.clone() for name, values in model.state_dict().items()}
    assert rejected(copies) == {}
    bucket.put(START, safetensors.torch.save(copies))
    assert rejected(model) == {}


def test_sites_may_have_ten_classes_for_a_thousand(start, rejected, bucket, tmp_path):
    folder = start(bert(id2label={number: f"class {number}" for number in range(1000)}))
    model = transformers.BertForSequenceClassification.from_pretrained(
        folder, id2label=dict(enumerate("0123456789")), ignore_mismatched_sizes=True
    )
    model.save_pretrained(tmp_path / "tuned")
    metadata = config_metadata(tmp_path / "tuned") | {"num_examples": "1"}
    bucket.put(f"{PREFIX}9.safetensors", safetensors.torch.save(model.state_dict(), metadata))
    assert rejected(model) == {}


def adapted(seed=0, alpha=8, start_seed=0):
    base = bert(seed=seed)
    torch.manual_seed(start_seed)
    return get_peft_model(base, LoraConfig(task_type="SEQ_CLS", lora_alpha=alpha))


def test_series_adapter_config_overrules_the_majority(start, rejected, tmp_path):
    start(adapted())
    adapted(alpha=32).save_pretrained(tmp_path / "other")
    assert rejected(adapted(), like=tmp_path / "start") == {}
    found = rejected(adapted(alpha=32), adapted(alpha=32), like=tmp_path / "other")
    assert ["'lora_alpha' is 32 instead of 8" in text for text in found.values()] == [True, True]


def test_minority_with_another_base_model_is_rejected(start, rejected):
    folder = start(adapted())
    assert rejected(adapted(), adapted(seed=1), like=folder) == {}
    assert list(rejected(adapted(), adapted(seed=1), adapted(), like=folder)) == [1]


def marks_of_a_trainer(folder, stem="w", padding=None, **settings):
    words = {f"{stem}{number}": number for number in range(VOCABULARY - 1)}
    plain = Tokenizer(models.WordLevel(words, unk_token=f"{stem}0"))
    plain.pre_tokenizer = pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=plain, eos_token=f"{stem}0", pad_token=padding
    )
    trainer = SFTTrainer(
        tiny_gpt2(),
        SFTConfig(str(folder), **SETTINGS, bf16=False, max_length=64, **settings),
        train_dataset=Dataset.from_dict({"text": ["w1 w2 w3"] * 64}),
        processing_class=tokenizer,
    )
    return preparation_marks(trainer, size_of(trainer.train_dataset)) | vocabulary_mark(trainer)


@pytest.mark.parametrize(
    ("settings", "keyword"),
    [
        ({"stem": "x"}, "tokenizer"),
        ({"packing": True, "packing_strategy": "wrapped"}, "num_examples"),
        ({"padding": "<pad>"}, None),
        ({"packing": True}, None),
    ],
)
def test_minority_with_another_tokenizer_or_unit_is_rejected(bucket, tmp_path, settings, keyword):
    usual = weights(1, metadata=marks_of_a_trainer(tmp_path))
    odd = weights(1, metadata=marks_of_a_trainer(tmp_path, **settings))
    put(bucket, {"a.safetensors": usual, "b.safetensors": usual, "odd.safetensors": odd})
    found = {name: keyword in reason for name, reason in reasons(collect(bucket)).items()}
    assert found == ({"odd.safetensors": True} if keyword else {})


def test_average_refuses_adapters_from_their_own_starts_until_they_are_merged(tmp_path):
    for seed in (1, 2):
        model = adapted(start_seed=seed)
        model.save_pretrained(tmp_path / f"adapter-{seed}")
        model.merge_and_unload().save_pretrained(tmp_path / f"merged-{seed}")
    with pytest.raises(UpdateError, match="different random values"):
        sdk.average(sorted(tmp_path.glob("adapter-*")), tmp_path / "out")
    assert sdk.average(sorted(tmp_path.glob("merged-*")), tmp_path / "out").warnings == ()


def classifier(family):
    vision = ENCODER | {"image_size": 8, "patch_size": 4}
    if family == "Bert":
        return bert(id2label=USUAL)
    if family == "Whisper":
        sizes = {"d_model": 16, "encoder_layers": 1, "encoder_attention_heads": 2}
        config = transformers.WhisperConfig(**sizes, encoder_ffn_dim=16, id2label=USUAL)
        return transformers.WhisperForAudioClassification(config)
    if family == "TimmWrapper":
        pytest.importorskip("timm")
        config = transformers.TimmWrapperConfig(architecture="test_resnet", id2label=USUAL)
    else:
        config = getattr(transformers, f"{family}Config")(vision_config=vision, id2label=USUAL)
    return getattr(transformers, f"{family}ForImageClassification")(config)


@pytest.mark.parametrize("family", ["Bert", "CLIP", "Siglip", "Whisper", "TimmWrapper"])
def test_only_the_site_with_the_configs_labels_counts(start, rejected, bucket, family):
    model = classifier(family)
    folder = start(model)
    swapped = copy.deepcopy(model)
    swapped.config.id2label = SWAPPED
    found = rejected(swapped, model, swapped, like=folder)
    assert list(found) == [0, 2]
    assert 'instead of "bad, good' in found[0]
    assert LABELS.encode() in bucket.get(f"{PREFIX}1.safetensors")
