"""Run the code of the guide to ``federate``, with a tiny model and two rounds of two steps."""

import json
import re
import shlex
from pathlib import Path

import pytest
import safetensors.torch
import torch
from support.command_runs import Desk
from support.doc_pages import ROOT, text
from tokenizers import Tokenizer, models, pre_tokenizers
from training.trainers import VOCABULARY, save_tiny_bert, tiny_gpt2, told
from transformers import PreTrainedTokenizerFast

from gradsharding.cli import main
from gradsharding.training import Site, federate

pytestmark = pytest.mark.filterwarnings("ignore:'pin_memory' argument is set:UserWarning")

SCALED_DOWN = {
    "distilbert/distilgpt2": "pretrained",
    "sentence-transformers/all-MiniLM-L6-v2": "bert",
    "steps=200": "steps=2",
}


@pytest.fixture(autouse=True)
def _site_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    words = {f"w{number}": number for number in range(VOCABULARY)}
    tokenizer = Tokenizer(models.WordLevel(words, unk_token="w0"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="w0").save_pretrained(
        "pretrained"
    )
    tiny_gpt2().save_pretrained("pretrained")
    Path("notes.txt").write_text(f"{' '.join(words)}\n" * 40)


def blocks(heading, language="python"):
    section = text("guides/trainer.md").split(f"## {heading}\n")[1].split("\n## ")[0]
    return re.findall(rf"^```{language}\n(.*?)^```", section, re.DOTALL | re.MULTILINE)


def run(code, series=None):
    """Run a block, and return its variables."""
    for original, replacement in SCALED_DOWN.items():
        code = code.replace(original, replacement)
    variables = {}
    with pytest.MonkeyPatch.context() as patch:
        if series is not None:
            patch.setenv("GRADSHARDING_INVITATION", str(series.invitation("north")))
        exec(code, variables)
    return variables


def assert_saved_final_model(series, file):
    final = safetensors.torch.load_file(f"final/{file}")
    torch.testing.assert_close(final, series.model(2), rtol=0, atol=0)
    assert not any(torch.equal(final[name], tensor) for name, tensor in series.model(0).items())


def test_script_trains_resumes_and_generates(start_series, seaweedfs, tmp_path, capsys):
    run(*blocks("Coordinator: start the series"))
    desk = Desk(seaweedfs, tmp_path)
    (command,) = blocks("Coordinator: start the series", "sh")
    arguments = shlex.split(command.replace("s3://federation/", f"s3://{desk.name}/"))[1:]
    status, _, error = desk.call(*arguments, "--endpoint", seaweedfs.endpoint)
    seaweedfs.remove_bucket(desk.name)
    assert status == 0, error

    series = start_series(Path("initial"), ["north"], 2, evaluation={})
    download, _ = blocks("Site: add two lines", "sh")
    assert (
        main(shlex.split(download.replace("north.json", str(series.invitation("north"))))[1:]) == 0
    )
    (script,) = blocks("Site: add two lines")
    crash_in_round_2 = "trainer.callback_handler.on_save = lambda *_: 1 / 0\ntrainer.train()\n"
    with pytest.raises(ZeroDivisionError):
        run(script.replace("trainer.train()\n", crash_in_round_2), series)
    (resume,) = blocks("Resume after a crash")
    trainer = run(script.replace("trainer.train()\n", resume), series)["trainer"]

    assert {int(state["step"]) for state in trainer.optimizer.state.values()} == {4}
    assert_saved_final_model(series, "model.safetensors")
    assert series.evaluation(2, "north").metrics["loss"] > 0
    series.wait()
    assert [result.warnings for result in series.results] == [(), ()]

    capsys.readouterr()
    run(*blocks("Generate text"))
    assert re.fullmatch(r"Today we ?w[0-9]+( w[0-9]+)*\n", capsys.readouterr().out)


def test_lora_script_exchanges_only_the_adapter(start_series):
    coordinator, script = blocks("Train a LoRA adapter")
    run(coordinator)
    initial = safetensors.torch.load_file("initial/adapter_model.safetensors")
    series = start_series(initial, ["north"], 2)
    run(script, series)

    assert series.update(1, "north").keys() == initial.keys()
    assert_saved_final_model(series, "adapter_model.safetensors")


def test_late_dpo_site_keeps_the_initial_reference(start_series):
    run(*blocks("Coordinator: start the series"))
    series = start_series(Path("initial"), ["north"], 2)
    model = tiny_gpt2()
    with Site(model, **series.arguments("north")) as site:
        for current in site.rounds():
            if current.number == 2:
                break
            model.transformer.ln_f.bias.data += 1
            site.submit(num_examples=1)
    assert main(["download", "--urls", str(series.invitation("north")), "start/"]) == 0
    preference = {"prompt": "w1 w2", "chosen": " w3 w4", "rejected": " w5"}
    Path("preferences.jsonl").write_text(f"{json.dumps(preference)}\n" * 8)
    trainer = run(*blocks("Tune with preferences"), series)["trainer"]

    name = "transformer.ln_f.bias"
    assert safetensors.torch.load_file("start/model.safetensors")[name].min() == 1
    assert torch.equal(trainer.ref_model.state_dict()[name], series.model(0)[name])
    assert torch.equal(trainer.model.state_dict()[name], series.model(2)[name])


@pytest.mark.parametrize("extra", ["classifier", "dense"])
def test_encoder_with_further_weights_travels_as_one_file(start_series, caplog, monkeypatch, extra):
    st = pytest.importorskip("sentence_transformers", reason="`make torch-oldest` lacks it")
    from datasets import Dataset
    from sentence_transformers.sentence_transformer import losses, modules

    # For its model card, the library would look the folder's name up on the Hub.
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    save_tiny_bert(Path("bert"))
    with_classifier, recipe = blocks("Train a sentence encoder")
    imports, _, saving, *loading = recipe.splitlines()

    def build():
        variables = run(with_classifier)
        model = variables["model"]
        if extra == "dense":
            del model[0].classifier
            model.append(modules.Dense(8, 4))
            variables["loss"] = losses.CosineSimilarityLoss(model)
        return variables

    exec(f"{imports}\n{saving}", build())
    series = start_series(safetensors.torch.load_file("initial.safetensors"), ["north"], 1)
    site = build()
    pairs = {"first": ["w1 w2", "w3"], "second": ["w4", "w5 w6"], "label": [0, 1]}
    trainer = st.SentenceTransformerTrainer(
        site["model"], train_dataset=Dataset.from_dict(pairs), loss=site["loss"]
    )
    federate(trainer, steps=2, **series.arguments("north"))
    trainer.train()
    assert main(["download", "--urls", str(series.invitation("north")), "final.safetensors"]) == 0
    exec("\n".join([imports, *loading]), build())

    name = "0.classifier.weight" if extra == "classifier" else "2.linear.weight"
    assert not torch.equal(series.model(1)[name], series.model(0)[name])
    loaded = st.SentenceTransformer("final")
    torch.testing.assert_close(loaded.encode("w1 w7"), site["model"].encode("w1 w7"))
    assert told(caplog) == []


@pytest.mark.filterwarnings("ignore:::lightning")
def test_lightning_script_trains_and_scores(start_series):
    pytest.importorskip("lightning", reason="`make torch-oldest` has no Lightning")
    coordinator, script = blocks("Use Lightning")
    run(coordinator)
    initial = safetensors.torch.load_file("initial.safetensors")
    series = start_series(initial, ["north"], 2, evaluation={})
    model = run(script, series)["model"]

    torch.testing.assert_close(dict(model.net.state_dict()), series.model(2), rtol=0, atol=0)
    first, last = (series.evaluation(number, "north").metrics["loss"] for number in (0, 2))
    assert last < first


def test_readme_shows_the_lines_of_the_guide():
    (script,) = blocks("Site: add two lines")
    added = re.findall(r"^(.*)  # new$", script, re.MULTILINE)
    readme = (ROOT / "README.md").read_text()
    assert [line in readme for line in added] == [True, True]
