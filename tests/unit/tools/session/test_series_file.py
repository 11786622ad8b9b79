"""Which edits of its file a running series takes over."""

import json
import os

import pytest
from crd.manifests import keyed
from support.member_series import UPDATES, members, with_members
from support.series_kit import series

from gradsharding._tools.session.series_file import SETTLE_SECONDS, SeriesFile
from gradsharding.api.series import parse_series


class Editor:
    def __init__(self, path, document):
        self.path, self.now, self.notes, self.warnings = path, 0.0, [], []
        self.first = parse_series(document)
        path.write_text(json.dumps(document))
        self.file = SeriesFile(
            path, self.first, self.notes.append, self.warnings.append, lambda: self.now
        )

    def save(self, document):
        self.path.write_text(document if isinstance(document, str) else json.dumps(document))
        return self.settle()

    def settle(self):
        for _ in range(3):
            self.file.reread()
            self.now += SETTLE_SECONDS
        return self.file.series


@pytest.fixture
def editor(tmp_path):
    return Editor(tmp_path / "series.yaml", with_members(["north", "south"]))


def test_unchanged_file_is_not_mentioned(editor):
    assert (editor.settle(), editor.notes, editor.warnings) == (editor.first, [], [])


def test_members_and_rounds_apply(editor):
    edited = with_members(["north", "west"], rounds=7)
    assert editor.save(edited) == parse_series(edited)
    (note,) = editor.notes
    assert all(part in note for part in ("added west", "removed south", "7"))
    assert editor.warnings == []


def test_save_in_progress_changes_nothing(editor):
    whole = editor.path.read_text()
    editor.path.unlink()
    for text in ("", json.dumps(with_members(["north"])), whole):
        for _ in range(3):
            editor.file.reread()
        assert not editor.file.is_settled
        editor.now += SETTLE_SECONDS
        editor.path.write_text(text)
    assert (editor.settle(), editor.notes, editor.warnings) == (editor.first, [], [])


@pytest.mark.parametrize(
    ("edited", "cause"),
    [
        ("spec: [", "series.yaml"),
        (with_members(["north", "north"], rounds=9), "spec.members"),
        (with_members(["north"], compression="Int8"), "spec.compression"),
        (series(), "spec.members must stay set"),
        (with_members(["north"], pointer=None), "spec.pointer"),
        (with_members(["other"]) | {"metadata": {"name": "other"}}, "name"),
    ],
    ids=["syntax", "duplicate", "immutable", "no list", "pointer", "other series"],
)
def test_invalid_edit_warns_once_and_can_be_fixed(editor, edited, cause):
    assert editor.save(edited) == editor.first
    (warning,) = editor.warnings
    assert cause in warning
    assert editor.save(with_members(["north", "south"], rounds=2)).rounds == 2


def test_deleted_file_warns(editor):
    editor.path.unlink()
    assert editor.settle() == editor.first
    (warning,) = editor.warnings
    assert "cannot be read" in warning


def test_other_store_needs_restart_but_members_apply(editor):
    edited = with_members(["north"])
    edited["spec"]["template"]["store"] = {"endpoint": "https://other.example"}
    assert editor.save(edited) == parse_series(with_members(["north"]))
    (warning,) = editor.warnings
    assert "spec.template.store" in warning


def test_setting_that_changes_only_its_type_applies(tmp_path):
    editor = Editor(tmp_path / "series.yaml", series(trainerSettings={"augment": 1}))
    running = editor.save(series(trainerSettings={"augment": True}))
    assert running.trainer_settings["augment"] is True
    (note,) = editor.notes
    assert "trainerSettings" in note


def test_unedited_file_needs_no_time_to_settle(editor):
    editor.file.reread()
    assert editor.file.is_settled


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("rounds", 9),
        ("suspend", True),
        ("trainerSettings", {"lr": 1e-4}),
        ("discardedRounds", [1]),
        ("best", {"metric": "loss", "patience": 3}),
    ],
)
def test_series_without_members_is_steered(tmp_path, name, value):
    fields = {"best": {"metric": "loss"}}
    editor = Editor(tmp_path / "series.yaml", series(**fields))
    edited = series(**fields | {name: value})
    assert editor.save(edited) == parse_series(edited)
    (note,) = editor.notes
    assert name in note
    assert editor.warnings == []


@pytest.mark.parametrize(
    "edited",
    [
        series(best={"metric": "accuracy", "patience": 1}),
        series(best={"metric": "loss"}, members=members(["north"]), template={"updates": UPDATES}),
        series(retention={"rounds": 2}, onRoundFailure="Skip"),
        series(best={"metric": "loss"}, retention={"updates": 1}),
        series(template={"aggregation": {"method": "FedAdam", "serverLearningRate": 0.5}}),
    ],
    ids=["another metric", "first members", "policies", "kept updates", "hyperparameter"],
)
def test_edit_that_the_operator_accepts_applies(tmp_path, edited):
    editor = Editor(tmp_path / "series.yaml", series(best={"metric": "loss"}))
    assert editor.save(edited) == parse_series(edited)
    assert (len(editor.notes), editor.warnings) == (1, [])


def test_bad_discard_does_not_hold_up_a_removal(editor):
    running = editor.save(with_members(["north"], discardedRounds=[9]))
    assert [member.name for member in running.members] == ["north"]


def test_pipe_and_mapping_are_not_reread(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    document = with_members(["north"])
    for resource in (tmp_path / "pipe", document):
        file = SeriesFile(resource, parse_series(document), pytest.fail, pytest.fail)
        file.reread()
        assert file.is_settled


def masked(count, **settings):
    document = with_members([])
    document["spec"] |= {"members": keyed(count), "secureAggregation": {"id": "a"} | settings}
    return document


def test_roster_edit_applies_with_its_threshold_and_names_the_fingerprint(tmp_path):
    editor, edited = Editor(tmp_path / "series.yaml", masked(5, threshold=5)), masked(4, range=1)
    assert editor.save(edited) == parse_series(edited)
    (note,) = editor.notes
    assert parse_series(edited).roster.fingerprint in note
    assert editor.warnings == []


@pytest.mark.parametrize(
    ("first", "edited"),
    [
        (masked(3), with_members(["north"])),
        (with_members(["north"]), masked(3)),
        (masked(3), masked(4, id="b")),
    ],
    ids=["off", "on", "other id"],
)
def test_edit_cannot_switch_masking(tmp_path, first, edited):
    editor = Editor(tmp_path / "series.yaml", first)
    assert editor.save(edited) == editor.first
    (warning,) = editor.warnings
    assert "spec.secureAggregation.id" in warning
