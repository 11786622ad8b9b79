"""Run the shell blocks of the README and the tutorials as written, outside the checkout."""

import json
import re
import subprocess
import sys

import numpy as np
import pytest
from safetensors.numpy import save_file
from support.tutorials import ROOT, run_page

from gradsharding.client import load

pytestmark = pytest.mark.server


def run_with_python(text, folder):
    """Run a page's Python blocks as one script, and then its shell blocks."""
    blocks = re.findall(r"^```python\n(.*?)^```", text, re.DOTALL | re.MULTILINE)
    (folder / "blocks.py").write_text("".join(blocks))
    (folder / "page.md").write_text(f"```sh\npython blocks.py\n```\n{text}")
    return run_page(folder / "page.md", folder)


def promised_output(text):
    return re.search(r"^print\(.*  # (.*)", text, re.MULTILINE)[1]


def test_readme_trial(tmp_path):
    text, _ = (ROOT / "README.md").read_text().split("A script with the [Trainer")
    output = run_with_python(text, tmp_path)
    assert promised_output(text) in output
    assert "warning" not in output.lower()
    assert load(tmp_path / "trial/model.safetensors")["w"] == pytest.approx([7], abs=0.1)


def test_custom_method_guide_runs_twice(tmp_path):
    text = (ROOT / "docs/guides/custom-method.md").read_text()
    with_other_data = text.replace("(20, 9)", "(200, 9)")
    assert promised_output(text) not in run_with_python(with_other_data, tmp_path)
    assert promised_output(text) in run_with_python(text, tmp_path)
    assert "def fednova(" in (tmp_path / "fednova-trial/fednova.py").read_text()
    assert not (tmp_path / "trial").exists()  # the README's trial has that folder


@pytest.mark.soak
def test_simulation_continues_with_more_rounds(tmp_path):
    text = (ROOT / "docs/guides/simulate.md").read_text()
    text = re.sub(r"(?s)## Use GPUs.*?\n(?=## )", "", text)  # tests/gpu runs that section
    output = run_with_python(text, tmp_path)
    assert promised_output(text) in output
    assert "[7. 7. 7. 7.]" in output
    assert "FedMedian-*" in (tmp_path / "methods.html").read_text()


def test_loop_over_seeds_is_drawn_as_one_curve(tmp_path):
    """The test above runs the whole page. This one shrinks its loop."""
    text, _ = (ROOT / "docs/guides/simulate.md").read_text().split("## Use the command line")
    text = text.replace('("FedAvg", "FedMedian")', '("FedMedian",)')
    text = text.replace("(0, 1, 2)", "(0, 1)").replace("rounds=5", "rounds=1")
    # Without a sample, only the trial's own record has the seed.
    text = text.replace("sites=100, sample=10", "sites=3")

    run_with_python(text, tmp_path)

    assert "FedMedian-*" in (tmp_path / "methods.html").read_text()
    assert json.loads((tmp_path / "FedMedian-1/report.json").read_text())["method"] == "FedMedian"


def test_quickstart_improves_accuracy(tmp_path):
    output = run_page("docs/quickstart.md", tmp_path)
    assert "no momentum" not in output
    accuracies = [float(value) for value in re.findall(r"trainer's accuracy (\d\.\d\d)", output)]
    first, second, third = accuracies[3::3]
    assert first < second < third
    assert third > 0.75
    assert load(tmp_path / "quickstart/final.safetensors")["weight"].shape == (64, 10)
    assert "accuracy" in (tmp_path / "quickstart/series.html").read_text()
    assert "serverMomentum: 0.5" in (tmp_path / "quickstart/series.yaml").read_text()
    updates = [load(tmp_path / f"quickstart/client-{i}.safetensors")["weight"] for i in range(3)]
    uniform = load(tmp_path / "quickstart/uniform.safetensors")["weight"]
    np.testing.assert_allclose(uniform, np.mean(updates, axis=0), atol=1e-6)


def test_average_with_weights(tmp_path):
    page = (ROOT / "docs/guides/average.md").read_text()
    (command,) = re.findall(r"^gradsharding average .*--weights.*", page, re.MULTILINE)
    for name, value in (("run-a", 0.0), ("run-b", 2.0), ("run-c", 8.0)):
        (tmp_path / name).mkdir()
        (tmp_path / name / "config.json").write_text('{"model_type": "gpt2"}')
        save_file({"w": np.full(4, value, "f4")}, tmp_path / name / "model.safetensors")
    subprocess.run([sys.executable, "-m", *command.split()], cwd=tmp_path, check=True)
    assert load(tmp_path / "weighted/model.safetensors")["w"].tolist() == [3.0] * 4
    assert (tmp_path / "weighted/config.json").exists()


def test_federation_replaces_a_member(tmp_path):
    page = "docs/guides/federation.md"
    output = run_page(page, tmp_path)
    for folder in ("final", "north", "south", "east"):
        assert load(tmp_path / "study" / folder / "model.safetensors")["w"].tolist() == [6.0] * 4
    assert "added east; removed west" in output
    assert "exit status 5" in output
    assert not (tmp_path / "study/west/model.safetensors").exists()

    # The page runs every command that init prints. It takes the endpoint from the environment.
    printed = re.findall(r"^(gradsharding .*?)(?: --endpoint \S+)?$", output, re.MULTILINE)
    assert {command.split()[1] for command in printed} == {"invite", "run", "join", "download"}
    assert [command for command in printed if command not in (ROOT / page).read_text()] == []


@pytest.mark.soak
def test_steering_takes_back_a_ruined_round(tmp_path):
    page = "docs/guides/steering.md"
    output = run_page(page, tmp_path)
    ruined, repaired = re.findall(r"  # (\[.*\])", (ROOT / page).read_text())
    assert output.index(ruined) < output.index(repaired)


def test_slow_site_counts_in_a_later_round(tmp_path):
    output = run_page("docs/guides/slow-sites.md", tmp_path)
    assert re.search(r"^south .* 1 used with staleness", output, re.MULTILINE)
    assert min(map(int, re.findall(r"took (\d+) steps", output))) < 12


def test_evaluation_finds_the_best_model_and_the_worst_site(tmp_path):
    page = "docs/guides/evaluation.md"
    output = run_page(page, tmp_path)
    assert load(tmp_path / "scored/trial/model.safetensors")["w"].tolist() == [6.0] * 4
    assert "south" in (tmp_path / "scored/trial/report.html").read_text()
    tables, _ = re.findall(r"```text\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    assert tables in output


def test_final_test_compares_models_at_real_sites(tmp_path):
    page = "docs/guides/final-test.md"
    output = run_page(page, tmp_path)
    (table,) = re.findall(r"```text\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    assert table in output
    assert "warning" not in output
    assert "16 (n=20)" in (tmp_path / "tested/models.html").read_text()


def test_secure_series_gives_the_weighted_mean_of_masked_updates(tmp_path):
    page = "docs/guides/secure-aggregation.md"
    output = run_page(page, tmp_path)
    for site in ("north", "south", "west"):
        assert load(tmp_path / "secure" / site / "model.safetensors")["w"].tolist() == [6.0] * 4
    masked = load(tmp_path / "secure/masked.safetensors")["w"]
    assert masked.dtype == np.uint32
    assert len(set(masked.tolist())) == 4  # although the four deltas are equal
    shown = "".join(re.findall(r"```text\n(.*?)```", (ROOT / page).read_text(), re.DOTALL))
    for line in shown.splitlines():
        assert re.search(".*".join(map(re.escape, line.split("..."))), output), line
