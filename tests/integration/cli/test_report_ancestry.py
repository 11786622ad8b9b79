"""``report`` traces the final model to its rounds and members."""

import hashlib
import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from support.html_page import Page
from support.member_series import members
from support.round_kit import keys_under
from support.series_kit import pointer, series

from gradsharding.errors import StoreRefused

REFERENCE = Path(__file__).parents[3] / "docs/reference/reports.md"
EXAMPLES = {"east": 600, "north": 300, "west": 100}
SITES = tuple(EXAMPLES)


class Federation:
    """Three sites. Each update is 1 in the site's own element, so a mean shows the shares."""

    def __init__(self, bucket, command, folder):
        self.bucket = bucket
        self.command = command
        self.file = folder / "series.yaml"
        self.has_members = True
        self.spec = {}
        self.aggregation = {"method": "FedAvg"}
        bucket.put("digits/0.safetensors", safetensors.numpy.save({"w": np.zeros(3, np.float32)}))

    def upload(self, number, *sites):
        for site in sites:
            marks = {"num_examples": str(EXAMPLES[site])}
            if "lateUpdates" in self.spec:
                marks["gradsharding.content"] = "Deltas"
            values = np.eye(3, dtype=np.float32)[SITES.index(site)]
            body = safetensors.numpy.save({"w": values}, marks)
            self.bucket.put(f"digits/{number}/updates/{site}.safetensors", body)

    def play(self, number, sites=SITES):
        self.upload(number, *sites)
        self.run(number, sites)

    def run(self, number, sites=SITES):
        """Run up to a round. Only ``sites`` are members, so that it waits for nobody else."""
        updates = {"bucket": self.bucket.name, "prefix": "digits/{round}/updates/"}
        updates["minCount"] = len(sites)
        spec = dict(self.spec)
        if self.has_members:
            spec["members"] = members(sites)
        else:
            updates["maxCount"] = len(sites)
        output = {"bucket": self.bucket.name, "key": "digits/{round}/model.safetensors"}
        template = {"updates": updates, "aggregation": self.aggregation, "output": output}
        rounds = number - self.spec.get("firstRound", 1) + 1
        self.file.write_text(json.dumps(series(rounds=rounds, template=template, **spec)))
        status, _, err = self.command("run", str(self.file))
        assert status == 0, err

    def report(self, *options):
        status, out, err = self.command("report", str(self.file), *options)
        assert status == 0, err
        return out

    def ancestry(self):
        return json.loads(self.report("--json"))["ancestry"]

    def model(self, number):
        body = self.bucket.get(f"digits/{number}/model.safetensors")
        return safetensors.numpy.load(body)["w"]


@pytest.fixture
def federation(bucket, command, tmp_path):
    return Federation(bucket, command, tmp_path)


def column(made, name):
    return [made["members"][site][name] for site in SITES]


def numbers(rounds):
    return [made["round"] for made in rounds]


def words(text):
    return " ".join(text.split())


@pytest.mark.parametrize(
    ("aggregation", "examples", "weights"),
    [
        ({}, [600, 300, 100], [600, 300, 100]),
        ({"maxWeightShare": 0.5}, [600, 300, 100], [400, 300, 100]),
        ({"weighting": "Uniform"}, [None] * 3, [1, 1, 1]),
        (
            {"weighting": "Explicit", "weights": {"east": 1, "north": 2, "west": 5}},
            [None] * 3,
            [1, 2, 5],
        ),
    ],
)
def test_shares_are_those_in_the_model(federation, aggregation, examples, weights):
    federation.aggregation |= aggregation
    federation.play(1)
    (made,) = federation.ancestry()["rounds"]
    assert column(made, "share") == pytest.approx(federation.model(1))
    assert column(made, "examples") == examples
    assert column(made, "weight") == weights
    assert column(made, "capped") == ["maxWeightShare" in aggregation, False, False]


def test_late_update_has_its_discounted_share(federation):
    federation.spec["lateUpdates"] = {"maxStaleness": 2, "exponent": 1}
    federation.play(1, ("east", "west"))
    federation.upload(1, "north")
    federation.upload(2, "east", "west")
    federation.run(2)
    made = federation.ancestry()["rounds"][1]
    assert column(made, "discount") == [1, 0.5, 1]
    assert column(made, "share") == pytest.approx(federation.model(2) - federation.model(1))
    detail = words(federation.report("--round", "2"))
    assert "north used 300 15.0% trained for round 1: staleness 1, discount 0.5" in detail


def test_clipping_does_not_change_a_share(federation):
    federation.aggregation["clipping"] = {"maxNorm": 0.1}
    federation.play(1)
    assert column(federation.ancestry()["rounds"][0], "share") == [0.6, 0.3, 0.1]


def test_median_has_no_shares(federation):
    federation.aggregation = {"method": "FedMedian", "weighting": "Uniform"}
    federation.play(1)
    ancestry = federation.ancestry()
    assert column(ancestry["rounds"][0], "share") == [None] * 3
    assert ancestry["totals"]["east"] == {"rounds": 1, "examples": None, "share": None}
    out = federation.report()
    assert "No shares for round 1: FedMedian" in out
    assert "%" not in out


def test_totals_count_a_missed_round_as_zero(federation):
    federation.play(1)
    federation.play(2, ("north", "west"))
    totals = federation.ancestry()["totals"]
    assert list(totals) == ["north", "east", "west"]
    assert totals["east"] == {"rounds": 1, "examples": 600, "share": 0.3}
    assert totals["north"] == {"rounds": 2, "examples": 600, "share": pytest.approx(0.525)}


def test_each_round_keeps_its_own_weighting(federation):
    federation.play(1)
    federation.aggregation["weighting"] = "Uniform"
    federation.play(2)
    ancestry = federation.ancestry()
    assert [made["members"]["east"]["examples"] for made in ancestry["rounds"]] == [600, None]
    assert ancestry["totals"]["east"]["examples"] is None
    assert "No examples for round 2" in federation.report()


def test_hash_is_that_of_the_file_and_the_pointer(federation, bucket):
    federation.play(1)
    digest = hashlib.sha256(bucket.get("digits/1/model.safetensors")).hexdigest()
    assert federation.ancestry()["rounds"][0]["sha256"] == digest == pointer(bucket).model.sha256
    assert digest in federation.report()


def test_documented_check_gives_the_hash_of_several_parts(federation, bucket, tmp_path):
    federation.play(1)
    body = bucket.get("digits/1/model.safetensors")
    key = "digits/1/model.safetensors.manifest.json"
    pieces = (body[:50], body[50:])
    parts = [{"bytes": len(piece), "sha256": hashlib.sha256(piece).hexdigest()} for piece in pieces]
    bucket.put(key, json.dumps(json.loads(bucket.get(key)) | {"parts": parts}).encode())
    (tmp_path / "model.safetensors").write_bytes(body)
    (tmp_path / "manifest.json").write_text(federation.report("--round", "1", "--json"))
    program = REFERENCE.read_text().partition("```python")[2].partition("```")[0]
    printed = subprocess.check_output([sys.executable, "-c", program], cwd=tmp_path, text=True)
    assert printed.strip() == federation.ancestry()["rounds"][0]["sha256"]
    assert printed.endswith("-2\n")


def test_series_without_members_names_its_clients(federation):
    federation.has_members = False
    federation.play(1)
    assert "client rounds total examples mean share east 1/1 600 60.0%" in words(
        federation.report()
    )
    assert "east used 600 60.0%" in words(federation.report("--round", "1"))


def test_pruned_rounds_are_fully_known(federation, bucket):
    federation.play(1)
    (before,) = federation.ancestry()["rounds"]
    federation.spec["retention"] = {"rounds": 2}
    for number in (2, 3, 4):
        federation.play(number)
    assert bucket.stat("digits/1/model.safetensors") is None
    assert federation.ancestry()["rounds"][0] == before


def test_ancestry_ends_at_a_deleted_round(federation, bucket):
    for number in (1, 2, 3):
        federation.play(number)
    bucket.delete(keys_under(bucket, "digits/2/"))
    ancestry = federation.ancestry()
    assert numbers(ancestry["rounds"]) == [3]
    assert "round 2" in ancestry["gap"]
    assert "Earlier rounds are unknown" in federation.report()


def test_ancestry_ends_at_a_model_that_was_replaced(federation, bucket):
    federation.aggregation["clipping"] = {"maxNorm": 10}
    federation.play(1)
    bucket.put("digits/1/model.safetensors", bucket.get("digits/0.safetensors"))
    federation.spec |= {"firstRound": 2, "initialModel": {"key": "digits/1/model.safetensors"}}
    federation.play(2)
    ancestry = federation.ancestry()
    assert numbers(ancestry["rounds"]) == [2]
    assert "another version" in ancestry["gap"]


def test_ancestry_continues_before_the_first_round(federation):
    for number in (1, 2, 3):
        federation.play(number)
    federation.spec |= {"firstRound": 4, "initialModel": {"key": "digits/2/model.safetensors"}}
    federation.play(4)
    ancestry = federation.ancestry()
    parents = [(made["round"], made["parent"]) for made in ancestry["rounds"]]
    assert parents == [(1, None), (2, 1), (4, 2)]
    assert ancestry["rounds"][0]["started_from"] == "digits/0.safetensors"
    assert ancestry["gap"] is None
    assert ancestry["totals"]["east"]["examples"] == 1800


def test_initial_model_may_have_the_key_of_an_output(federation, bucket):
    bucket.put("digits/0/model.safetensors", bucket.get("digits/0.safetensors"))
    federation.spec["initialModel"] = {"key": "digits/0/model.safetensors"}
    federation.play(1)
    ancestry = federation.ancestry()
    assert ancestry["rounds"][0]["parent"] is None
    assert ancestry["gap"] is None


def test_rounds_without_a_record_claim_only_what_the_resource_proves(federation, bucket):
    federation.aggregation["weighting"] = "Uniform"
    federation.play(1)
    del federation.aggregation["weighting"]
    federation.play(2)

    def deny(_operation, key):
        if key.endswith(".series.json"):
            raise StoreRefused("denied", "AccessDenied")

    bucket.store.before = deny
    first, second = federation.ancestry()["rounds"]
    assert (first["weighting"], first["members"]["east"]["examples"]) == (None, None)
    assert (second["weighting"], second["members"]["east"]["examples"]) == ("NumExamples", 600)
    assert first["trainer_settings"] is None


def test_each_round_shows_its_settings_as_text(federation, tmp_path):
    hostile = {"name": "<script>\x1b[2J\u202e", "rate": 0.5}
    federation.play(1)
    for number in (2, 3):
        federation.spec["trainerSettings"] = hostile
        federation.play(number)
    settings = [made["trainer_settings"] for made in federation.ancestry()["rounds"]]
    assert settings == [{}, hostile, hostile]
    out = federation.report("--html", str(tmp_path / "report.html"))
    page = Page((tmp_path / "report.html").read_text())
    shown = r'{"name": "<script>\u001b[2J\u202e", "rate": 0.5}'
    for text in ("none", shown, "as in round 2"):
        assert f"  {text}\n" in out
        assert text in page.text
    assert "script" not in page.tags
