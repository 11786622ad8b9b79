"""Run the recipes for settings and weights per site, for embedding tables, and for a site that runs as Slurm jobs."""

import json
import re

import pytest
from support.doc_pages import text
from support.tutorials import run_page

from gradsharding.client import load

pytestmark = pytest.mark.server

RECIPES = "../examples/recipes/README.md"
TOY_TRAINER = "[Save the toy model and trainer](join.md#a-toy-trainer)"
STORE = "[Start a local store](../quickstart.md#start-a-store)"


def section(page, heading):
    return text(page).split(f"## {heading}\n")[1].split("\n## ")[0]


def block(markdown, language):
    (code,) = re.findall(rf"(?ms)^```{language}\n(.*?)^```", markdown)
    return code


def run_markdown(markdown, folder):
    (folder / "page.md").write_text(markdown)
    return run_page(folder / "page.md", folder)


def test_each_site_trains_with_the_setting_under_its_name(tmp_path):
    recipe = section(RECIPES, "Give each site its own settings")

    output = run_markdown(f"{TOY_TRAINER}\n{recipe}", tmp_path)

    assert block(recipe, "text") in output
    assert "warning" not in output.lower()
    # North moves from 0 to 4, and south to 2.
    assert load(tmp_path / "rates/model.safetensors")["w"].tolist() == [3.0] * 4


def test_embedding_row_keeps_the_whole_step_of_its_only_site(tmp_path):
    recipe = section(RECIPES, "Average embedding rows over the sites that use them")

    output = run_markdown(recipe, tmp_path)

    assert block(recipe, "text") in output
    assert "warning" not in output.lower()


# Counts its runs, and trains for as long as the file `hold` exists.
SLOW_TRAINER = """\
import pathlib, runpy, time
with open("trainings", "a") as file:
    print("started", file=file)
while pathlib.Path("hold").exists():
    time.sleep(0.1)
runpy.run_path("toy.py")
"""

# `sbatch` only records a submission. SIGALRM makes the real `timeout` expire at a chosen moment.
THREE_JOBS = """\
mkdir bin
printf '#!/bin/sh\\necho "$@" >> submitted\\n' > bin/sbatch && chmod +x bin/sbatch
PATH=$PWD/bin:$PATH
expire_when() {
  until grep -qs "$1" "$2"; do kill -0 $job; sleep 0.1; done
  kill -ALRM $(cat /proc/$job/task/$job/children)
  wait $job
}
sed 's/num_examples=100/num_examples=812/' train.py > toy.py && mv slow.py train.py
gradsharding init initial.npz s3://federation/slurm/ --members hospital-7,south --rounds 2
gradsharding invite series.yaml --all
gradsharding run series.yaml & run=$!

touch hold
sh site.sh > first.log 2>&1 & job=$!
expire_when started trainings
rm hold

sh site.sh > second.log 2>&1 & job=$!
expire_when 'round 1: uploaded' second.log

sh site.sh > third.log 2>&1 & job=$!
until grep -qs 'round 1' third.log; do kill -0 $job; sleep 0.1; done
gradsharding join --urls south.json --exec "python toy.py"
wait $job
wait $run
kill $store
"""


def test_slurm_site_submits_jobs_until_the_series_ends(tmp_path):
    recipe = section("guides/join.md", "Run it as Slurm jobs")
    (tmp_path / "site.sh").write_text(block(recipe, "bash"))
    (tmp_path / "slow.py").write_text(SLOW_TRAINER)

    run_markdown(f"{STORE}\n{TOY_TRAINER}\n```sh\n{THREE_JOBS}```\n", tmp_path)

    assert (tmp_path / "submitted").read_text().split() == ["site.sh", "site.sh"]
    assert "interrupted" in (tmp_path / "first.log").read_text()
    # Only the interrupted training is repeated, and not the one whose update was finished.
    assert (tmp_path / "trainings").read_text().count("started") == 3
    assert "used in 2 of 2 rounds" in (tmp_path / "third.log").read_text()
    assert load(tmp_path / "hospital-7/model.safetensors")["w"].tolist() == [6.0] * 4


# A site waits for the edit after the previous round, as one that trains for long would.
SITE_WITH_A_LOSS = """\
import pathlib, time
def train(weights, site):
    limit = time.monotonic() + 120
    while site.round > 1 and "south: 25" not in pathlib.Path("series.yaml").read_text():
        assert time.monotonic() < limit
        time.sleep(0.05)
    value, loss = {"north": (0, 1), "south": (10, 4)}[site.name]
    return {"w": weights["w"] * 0 + value}, 100, {"loss": loss}
"""

REWEIGHTED_SERIES = """\
gradsharding init initial.npz s3://federation/record/ --members north,south --rounds 3
python - <<'END'
import yaml
series = yaml.safe_load(open("series.yaml"))
weights = {"weighting": "Explicit", "weights": {"north": 1, "south": 1}}
series["spec"]["template"].setdefault("aggregation", {}).update(weights)
with open("series.yaml", "w") as file:
    yaml.safe_dump(series, file)
END
gradsharding invite series.yaml --all
gradsharding join --urls north.json --function losses.py:train --dir north & north=$!
gradsharding join --urls south.json --function losses.py:train --dir south & south=$!
python reweight.py
wait $north $south
gradsharding report series.yaml --json > report.json
kill $store
"""


def test_edited_weights_apply_two_rounds_later(tmp_path):
    recipe = section(RECIPES, "Weight sites by their record")
    (tmp_path / "reweight.py").write_text(block(recipe, "python"))
    (tmp_path / "losses.py").write_text(SITE_WITH_A_LOSS)

    run_markdown(f"{STORE}\n{TOY_TRAINER}\n```sh\n{REWEIGHTED_SERIES}```\n", tmp_path)

    rounds = json.loads((tmp_path / "report.json").read_text())["rounds"]
    assert [summary["metrics"]["loss"] for summary in rounds] == pytest.approx([2.5, 2.5, 1.6])
    assert load(tmp_path / "north/model.safetensors")["w"].tolist() == [2.0] * 4
