"""Tiny language models and their Trainers, for the tests of ``federate``."""

import json

import huggingface_hub.constants
import torch
from transformers import (
    BertConfig,
    BertModel,
    BertTokenizerFast,
    GPT2Config,
    GPT2LMHeadModel,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

# Otherwise TRL reports each trainer that a test creates to Hugging Face.
huggingface_hub.constants.HF_HUB_DISABLE_TELEMETRY = True

VOCABULARY = 32
SETTINGS = {
    "per_device_train_batch_size": 2,
    "learning_rate": 0.01,
    "save_strategy": "no",
    "use_cpu": True,
    "disable_tqdm": True,
    "report_to": [],
}


def tiny_gpt2(seed=0):
    """Return a random model without dropout, so that evaluating it changes no later step."""
    torch.manual_seed(seed)
    config = GPT2Config(
        vocab_size=VOCABULARY,
        n_positions=128,
        n_embd=8,
        n_layer=1,
        n_head=2,
        resid_pdrop=0.0,
        embd_pdrop=0.0,
        attn_pdrop=0.0,
        bos_token_id=0,
        eos_token_id=0,
    )
    return GPT2LMHeadModel(config)


def save_tiny_bert(folder):
    """Save a random encoder, with a tokenizer for the words ``w0``, ``w1`` and so on."""
    torch.manual_seed(0)
    words = ["[PAD]", "[UNK]", "[CLS]", "[SEP]", "[MASK]", *(f"w{n}" for n in range(VOCABULARY))]
    config = BertConfig(
        vocab_size=len(words),
        hidden_size=8,
        intermediate_size=8,
        num_hidden_layers=1,
        num_attention_heads=2,
    )
    BertModel(config).save_pretrained(folder)
    (folder / "vocab.txt").write_text("\n".join(words))
    BertTokenizerFast.from_pretrained(folder).save_pretrained(folder)


def texts(count=12, seed=0):
    tokens = torch.randint(VOCABULARY, (count, 8), generator=torch.Generator().manual_seed(seed))
    return [{"input_ids": row, "labels": row} for row in tokens]


def make_trainer(folder, model=None, *, eval_dataset=None, callbacks=(), **settings):
    """Return a Trainer of twelve texts. Its default model is not the series' initial one."""
    return Trainer(
        tiny_gpt2(seed=1) if model is None else model,
        TrainingArguments(str(folder), **SETTINGS | settings),
        train_dataset=texts(),
        eval_dataset=eval_dataset,
        callbacks=list(callbacks),
    )


def logged(trainer, name):
    """Return the values that the Trainer has logged under a name, by step."""
    return {entry["step"]: entry[name] for entry in trainer.state.log_history if name in entry}


def told(caplog):
    """Return what the site has logged, without the libraries' own messages."""
    records = caplog.records
    return [record.getMessage() for record in records if record.name.startswith("gradsharding")]


def header_of(series, number):
    """Return the metadata of north's update in a round."""
    body = series.bucket.get(f"sites/{number}/updates/north.safetensors")
    size = int.from_bytes(body[:8], "little")
    return json.loads(body[8 : 8 + size])["__metadata__"]


def assert_holds(model, tensors):
    torch.testing.assert_close(dict(model.state_dict()), tensors, rtol=0, atol=0)


def evaluations_of(series):
    """Return north's stored evaluations, in the order of the models."""
    keys = sorted(stored.key for stored in series.bucket.list("sites/"))
    own = [key for key in keys if "evaluations/" in key and key.endswith("/north.json")]
    return [json.loads(series.bucket.get(key)) for key in own]


class BeforeStep(TrainerCallback):
    """Calls a function with the number of each optimizer step that begins. The first is 1."""

    def __init__(self, function):
        self._function = function

    def on_step_begin(self, args, state, control, **_):
        self._function(state.global_step + 1)
