"""Which edits of its file a running series takes over."""

import json
import os

import pytest
from crd.manifests import keyed
from support.member_series import UPDATES, members, with_members
from support.series_kit import series

from gradsharding.api.series import parse_series
from gradsharding.errors import ResourceError, StoreUnreachable
from gradsharding.sdk.session.series_file import SETTLE_SECONDS, SeriesFile


class Editor:
    def __init__(self, path, document):
        self.path, self.now, self.notes, self.warnings = path, 0.0, [], []
        self.first = parse_series(document)
        path.write_text(json.dumps(document))
        self.file = SeriesFile(
            path, self.first, self.notes.append, self.warnings.append, lambda: self.now
        )

    def save(self, document, started=1):
        self.path.write_text(document if isinstance(document, str) else json.dumps(document))
        return self.settle(started)

    def settle(self, started=1):
        for _ in range(3):
            self.file.reread(started)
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
            editor.file.reread(1)
        assert not editor.file.is_settled
        editor.now += SETTLE_SECONDS
        editor.path.write_text(text)
    assert (editor.settle(), editor.notes, editor.warnings) == (editor.first, [], [])


@pytest.mark.parametrize(
    ("edited", "cause"),
    [
        ("spec: [", "series.yaml"),
        (with_members(["north", "north"], rounds=9), "spec.members"),
        (with_members(["north"], rounds=1), "spec.rounds must be at least 2"),
        (with_members(["other"]) | {"metadata": {"name": "other"}}, "name"),
    ],
    ids=["syntax", "duplicate", "past", "other series"],
)
def test_invalid_edit_warns_once_and_can_be_fixed(editor, edited, cause):
    assert editor.save(edited, started=2) == editor.first
    (warning,) = editor.warnings
    assert cause in warning
    assert editor.save(with_members(["north", "south"], rounds=2), started=2).rounds == 2


def test_deleted_file_warns(editor):
    editor.path.unlink()
    assert editor.settle() == editor.first
    (warning,) = editor.warnings
    assert "cannot be read" in warning


def test_other_edit_needs_restart_but_members_apply(editor):
    template = {"updates": UPDATES | {"minCount": 1}}
    running = editor.save(series(members=members(["north"]), template=template))
    assert running == parse_series(with_members(["north"]))
    (warning,) = editor.warnings
    assert "restart" in warning


def test_dropping_the_list_needs_restart(editor):
    assert editor.save(series()) == editor.first
    assert "restart" in editor.warnings[0]


def test_unedited_file_needs_no_time_to_settle(editor):
    editor.file.reread(1)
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
    ],
    ids=["patience of another metric", "first members"],
)
def test_edit_that_depends_on_a_restart_is_not_applied(tmp_path, edited):
    editor = Editor(tmp_path / "series.yaml", series(best={"metric": "loss"}))
    assert editor.save(edited) == editor.first
    (warning,) = editor.warnings
    assert "restart" in warning


def test_discards_are_checked_once_the_store_responds(editor):
    errors = [StoreUnreachable("no connection"), ResourceError("round 9 has not started")]

    def check(_series):
        raise errors.pop(0)

    editor.file.check_discards = check
    assert editor.save(with_members(["north"], discardedRounds=[9])) == editor.first
    (warning,) = editor.warnings
    assert "round 9" in warning


def test_pipe_and_mapping_are_not_reread(tmp_path):
    os.mkfifo(tmp_path / "pipe")
    document = with_members(["north"])
    for resource in (tmp_path / "pipe", document):
        file = SeriesFile(resource, parse_series(document), pytest.fail, pytest.fail)
        file.reread(1)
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
