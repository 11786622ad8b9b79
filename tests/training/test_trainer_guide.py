"""Run the code of the guide to ``federate``, with a tiny model and two rounds of two steps."""

import re
import shlex
from pathlib import Path

import pytest
import safetensors.torch
import torch
from support.command_runs import Desk
from support.doc_pages import ROOT, text
from tokenizers import Tokenizer, models, pre_tokenizers
from training.trainers import VOCABULARY, tiny_gpt2
from transformers import PreTrainedTokenizerFast

from gradsharding.cli import main

pytestmark = pytest.mark.filterwarnings("ignore:'pin_memory' argument is set:UserWarning")

SCALED_DOWN = {
    "distilbert/distilgpt2": "pretrained",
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


def test_readme_shows_the_lines_of_the_guide():
    (script,) = blocks("Site: add two lines")
    added = re.findall(r"^(.*)  # new$", script, re.MULTILINE)
    readme = (ROOT / "README.md").read_text()
    assert [line in readme for line in added] == [True, True]
