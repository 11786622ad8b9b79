"""The pages that download a training framework or the compiler."""

import json
import shutil
import sys
from pathlib import Path
from pydoc_data.topics import topics

import numpy as np
import pytest
from install.environments import Environment, block, command, uv
from safetensors.numpy import load_file
from support.doc_pages import ROOT
from support.e2e.waiting import wait_for
from support.environment import callers_proxy
from support.install_commands import RECIPES
from support.tutorials import script_of

from gradsharding.cli import main

pytestmark = [pytest.mark.framework, pytest.mark.timeout(1800)]

TRAINER = "docs/guides/trainer.md"
MODEL_AND_LOADER = """
import torch

model = torch.nn.Linear(4, 2, bias=False)
loader = torch.utils.data.DataLoader([(torch.ones(4), 1)])
"""
TINY_MODEL = """
from transformers import AutoTokenizer, GPT2Config, GPT2LMHeadModel

AutoTokenizer.from_pretrained("distilbert/distilgpt2").save_pretrained("pretrained")
GPT2LMHeadModel(GPT2Config(n_embd=8, n_layer=1, n_head=2)).save_pretrained("pretrained")
"""
SCALED_DOWN = {
    "distilbert/distilgpt2": "pretrained",
    "steps=200": "steps=1",
}


def trainer_block(containing):
    code = block(TRAINER, containing)
    for original, replacement in SCALED_DOWN.items():
        code = code.replace(original, replacement)
    return code


def test_site_guide_trains(install, series):
    site = install("torch", *RECIPES["site"])
    np.savez("initial.npz", weight=np.zeros((2, 4), "f4"))
    loop = block("docs/guides/site.md", "site.rounds()")
    with series("initial.npz"):
        site.python(f"{MODEL_AND_LOADER}{loop}assert model.weight[1].min() > 0")


@pytest.mark.parametrize(
    ("recipe", "saving", "training"),
    [
        ("trainer", 'save_pretrained("initial")', "= Trainer("),
        ("site image", 'save_pretrained("initial")', "= Trainer("),
        ("trl", "get_peft_model(", "= SFTTrainer("),
    ],
    ids=["plain", "image", "trl"],
)
def test_trainer_guide_trains(install, series, recipe, saving, training):
    site = install(*RECIPES[recipe])
    Path("notes.txt").write_text(topics["compound"])
    with callers_proxy():
        site.python(TINY_MODEL + trainer_block(saving))
    with series("initial"):
        download = command(TRAINER, "gradsharding download").split()[1:]
        wait_for("the series to start", lambda: main(download) == 0, 120)
        site.python(trainer_block(training))
    (final,) = Path("final").glob("*.safetensors")
    initial = load_file(f"initial/{final.name}")
    assert any((tensor != initial[name]).any() for name, tensor in load_file(final).items())


def test_lightning_guide_trains(install, series):
    site = install(*RECIPES["lightning"])
    site.python(trainer_block("save_model(nn."))
    with series("initial.safetensors"):
        site.python(f"{trainer_block('trainer.fit(')}assert trainer.global_step")


def test_encoder_guide_saves_the_classifier(install):
    site = install(*RECIPES["sentence encoder"])
    saving = block(TRAINER, "load_aggregate").partition("\nload_aggregate")[0]
    with callers_proxy():
        site.python(block(TRAINER, "SoftmaxLoss") + saving)
    assert "0.classifier.weight" in load_file("initial.safetensors")


@pytest.mark.parametrize("name", ["flower_digits", "lightning_digits", "lora_finetuning"])
def test_example_finishes_a_round(install, name):
    shutil.copytree(ROOT / "examples" / name, ".", dirs_exist_ok=True)
    script = script_of(f"examples/{name}/README.md")
    with callers_proxy():
        install(*RECIPES[name]).shell(f"{script.rstrip()} --rounds 1")
    assert list(Path("trial").glob("**/*.safetensors"))


def test_keras_example_saves_a_model(install):
    shutil.copytree(ROOT / "examples/keras_digits", ".", dirs_exist_ok=True)
    output = install(*RECIPES["keras_digits"]).shell(script_of("examples/keras_digits/README.md"))
    assert "accuracy of digits.keras: 9" in output


def test_private_sites_train(install):
    shutil.copytree(ROOT / "examples/differential_privacy", ".", dirs_exist_ok=True)
    install(*RECIPES["opacus"]).shell(script_of("docs/guides/differential-privacy.md"))
    assert load_file("north/model.safetensors")["weight"].any()


def test_flower_app_matches_flowers_average(install):
    client = install(*RECIPES["flower client"])
    server = install(*RECIPES["flower server"])
    app = ROOT / "tests/integration/flower/flower_app.py"
    runner = server.bin / "gradsharding"
    client.shell(f"python '{app}' $AWS_ENDPOINT_URL federation '{runner}' report.json")
    report = json.loads(Path("report.json").read_text())
    for ours, theirs in zip(report["stored"]["layers"], report["plain"]["layers"], strict=True):
        np.testing.assert_allclose(ours, theirs, atol=1e-5)


@pytest.mark.parametrize("flower", ["flwr==1.29.*", "flwr==1.47.*", "flwr"])
@pytest.mark.parametrize("is_flower_first", [True, False])
def test_everything_installs_beside_flower(install, flower, is_flower_first):
    commands = (flower, ".[all]") if is_flower_first else (".[all]", flower)
    environment = install(*commands)
    uv("pip", "check", "--python", environment.bin / "python")
    assert_uploads(environment)


def test_nvflare_script_trains_without_a_server(install):
    page = "docs/guides/nvflare.md"
    Path("train.py").write_text(block(page, "flare.init()"))
    install(*RECIPES["nvflare script"]).shell(block(page, "gradsharding simulate"))
    weights = load_file("trial/model.safetensors")["numpy_key"]
    np.testing.assert_allclose(weights, range(8), atol=0.1)


def test_nvflare_example_trains(install, monkeypatch):
    script = block("docs/guides/nvflare.md", "flare.init()")
    Path("train.py").write_text(script.replace("gradsharding.nvflare.client", "nvflare.client"))
    environment = install(*RECIPES["nvflare example"])
    monkeypatch.setenv("PYTHONPATH", str(ROOT / "tests/support/nvflare_loopback"))
    environment.python(block("docs/reference/adapters.md", "FedJob("))
    model = json.loads(Path("workspace/server/simulate_job/model.json").read_text())
    environment.shell(f"gradsharding download s3://federation/{model['key']}")
    np.testing.assert_allclose(load_file("model.safetensors")["numpy_key"], range(8), atol=0.1)


def test_wheelhouse_installs_without_an_index(tmp_path, monkeypatch):
    """Unlike the other tests, this one uses pip itself, which builds the checkout."""
    page = "docs/reference/clients.md"
    uv("venv", "--seed", "--python", sys.executable, "site")
    site = Environment(tmp_path / "site")
    with callers_proxy():
        site.shell(command(page, "pip wheel").replace("'.[", f"'{ROOT}["))
    monkeypatch.delenv("PIP_FIND_LINKS", raising=False)
    site.shell(command(page, "--no-index"))
    assert not list(Path("wheelhouse").glob("ziglang*"))
    assert_uploads(site)


def assert_uploads(environment):
    np.savez("update.npz", w=np.ones(2))
    prefix = f"s3://federation/{Path.cwd().name}/"
    output = environment.shell(f"gradsharding upload update.npz {prefix} --num-examples 1")
    assert "uploaded" in output
