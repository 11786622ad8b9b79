"""A site that packs its texts has the same weight as one of the last release."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
from support.earlier_release import export
from training.live_series import PATIENCE, LiveSeries
from training.trainers import tiny_gpt2

pytestmark = [pytest.mark.server, pytest.mark.soak]

TESTS = Path(__file__).parents[1]
SCRIPT = """
import json, sys
sys.modules["kernels"] = None  # or bitsandbytes looks for kernels on the Hub
import gradsharding
from datasets import Dataset
from tokenizers import Tokenizer, models, pre_tokenizers
from training.trainers import SETTINGS, tiny_gpt2
from transformers import PreTrainedTokenizerFast
from trl import SFTConfig, SFTTrainer
from gradsharding.training import federate

print(gradsharding.__file__)
words = Tokenizer(models.WordLevel({"end": 0, "word": 1}, unk_token="end"))
words.pre_tokenizer = pre_tokenizers.Whitespace()
trainer = SFTTrainer(
    tiny_gpt2(),
    SFTConfig("output", **SETTINGS, bf16=False, max_length=64, packing=True),
    train_dataset=Dataset.from_dict({"text": ["word word word"] * 64}),
    processing_class=PreTrainedTokenizerFast(tokenizer_object=words, eos_token="end"),
)
federate(trainer, steps=1, **json.loads(sys.argv[1]))
trainer.train()
"""


def run_site(folder, arguments, *paths):
    """Call ``federate`` with these arguments, and return the output."""
    search_path = os.pathsep.join(map(str, [*paths, TESTS, os.environ["PYTHONPATH"]]))
    done = subprocess.run(
        [sys.executable, "-c", SCRIPT, json.dumps(arguments)],
        cwd=folder,
        env=os.environ | {"PYTHONPATH": search_path},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        timeout=PATIENCE,
        check=False,
    )
    assert done.returncode == 0, done.stdout
    return done.stdout


def weight_of(series, name):
    body = series.bucket.get(f"sites/1/updates/{name}.safetensors")
    size = int.from_bytes(body[:8], "little")
    return int(json.loads(body[8 : 8 + size])["__metadata__"]["num_examples"])


def test_both_releases_count_the_texts(seaweedfs, tmp_path):
    release = export(tmp_path / "release", "operator", "reducer_image")
    paths = {"new": [], "old": [release / "operator", release / "reducer_image"]}

    with LiveSeries(seaweedfs, tmp_path, tiny_gpt2(), list(paths), 1) as series:

        def take_part(name):
            return run_site(tmp_path, series.arguments(name), *paths[name])

        outputs = series.run_sites(take_part)

        assert str(release) in outputs["old"]
        assert str(release) not in outputs["new"]
        assert [weight_of(series, name) for name in paths] == [64, 64]
        assert series.wait().warnings == ()
