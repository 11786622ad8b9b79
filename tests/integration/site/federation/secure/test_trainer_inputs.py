"""Whatever the coordinator tells a trainer is covered by the masks, refused, or reported."""

import dataclasses
import hashlib
import json
import sys
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import numpy as np
import pytest
import safetensors.numpy
from support.secure_sites import BASE, STEPS, eventually, trained

from gradsharding._shared.documents.site_failure import FAILURE_VARIABLE, Cause, read_failure
from gradsharding._shared.secure.context import assignment_digest
from gradsharding._shared.secure.model_digest import model_digest
from gradsharding._shared.secure.phases import Phase, ProtocolError
from gradsharding._site.federation.assignment import shared_values
from gradsharding._site.federation.secure.ledger import Ledger
from gradsharding._site.joining.command.trainer import trainer_environment
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.cli import main
from gradsharding.client import Assignment, TooLate
from gradsharding.errors import ResourceError

posix_only = pytest.mark.skipif(sys.platform == "win32", reason="needs sh, links and file modes")

SITE_SPECIFIC = {"deadline", "model", "config_folder", "reset_state"}
TOLD = Assignment(1, 9, "Weights", 5.0, Path("m"), Path("c"), False, "m", "0", (("c", "0"),))
OTHER = Assignment(2, 8, "Deltas", 6.0, Path("n"), Path("d"), True, "n", "1", (("c", "1"),))
OTHER = replace(OTHER, settings_json='{"lr":0}')


@pytest.fixture
def pinned(board):
    """The board with a roster of version 2."""
    config = {"config.json": hashlib.sha256(b"{}").hexdigest()}
    layout = [(name, "F32", tensor.shape) for name, tensor in BASE.items()]
    board.roster = replace(board.roster, model_digest=model_digest(config, layout))
    board.start(1)
    return board


def context_of(assignment):
    return assignment_digest(shared_values(assignment), [])


def contexts(board):
    board.join()
    board.run(until=Phase.UPDATE)
    return {name: board.transcript.check(name, text) for name, text in board.messages().items()}


def complete_round(board):
    board.join()
    board.run()
    for name in STEPS:
        board.uploads[name].result(30)


@pytest.mark.parametrize("name", [field.name for field in dataclasses.fields(Assignment)])
def test_context_covers_every_field_but_the_documented_ones(name):
    changed = replace(TOLD, **{name: getattr(OTHER, name)})
    assert changed != TOLD
    assert (context_of(changed) == context_of(TOLD)) == (name in SITE_SPECIFIC)


def test_threat_model_lists_the_values_that_differ_by_site():
    page = (Path(__file__).parents[5] / "docs/concepts/secure-aggregation.md").read_text("utf-8")
    assert [name for name in SITE_SPECIFIC if f"`{name}`" not in page] == []


def test_field_that_is_added_later_is_covered_once_it_is_set():
    @dataclasses.dataclass(frozen=True)
    class Later(Assignment):
        hint: str | None = None

    values = dataclasses.asdict(TOLD)
    assert context_of(Later(**values)) == context_of(TOLD)
    assert context_of(Later(**values, hint="{}")) != context_of(TOLD)


def test_environment_differs_between_equal_contexts_only_in_the_documented_variables():
    files = SimpleNamespace(update=Path("u"), metrics=Path("s"), settings=Path("t"))
    elsewhere = replace(TOLD, **{name: getattr(OTHER, name) for name in SITE_SPECIFIC})
    differing = (
        trainer_environment(TOLD, files).items() ^ trainer_environment(elsewhere, files).items()
    )
    names = {name.removeprefix("GRADSHARDING_") for name, _ in differing}
    assert names == {"DEADLINE", "MODEL", "MODEL_DIR", "RESET_STATE"}


@pytest.mark.parametrize("told", [{"rounds": 1_000_000_000}, {"trainer_settings": {"lr": 0}}])
def test_site_that_was_told_something_else_has_another_context(pinned, told):
    pinned.announce(to="a", **told)
    found = contexts(pinned)
    assert found["a"] != found["b"] == found["c"] == found["d"]
    pinned.show(Phase.UPDATE, pinned.forge(pinned.messages()))
    for name in STEPS:
        with pytest.raises(ProtocolError, match="masked different"):
            pinned.uploads[name].result(30)
        assert pinned.stored(Phase.CONFIRM, name) is None


def test_trainer_that_changes_its_settings_keeps_the_context(pinned):
    pinned.announce(trainer_settings={"lr": 1e-4})
    pinned.fetch("a")
    assert pinned.sites["a"].assignment.settings.pop("lr") == 1e-4
    assert len(set(contexts(pinned).values())) == 1


def test_settings_that_an_old_roster_would_not_cover_are_rejected(board):
    body = replace(board.pointer, trainer_settings={"lr": 0}).to_json()
    with pytest.raises(ResourceError, match=r"trainer_settings.*modelDigest"):
        Pointer.from_json(body, "here")


def test_sites_with_different_deadlines_and_paths_reach_the_mean(pinned):
    pinned.announce(to="a", deadline=pinned.pointer.deadline + 100)
    complete_round(pinned)
    assert np.allclose(pinned.mean(), (0.125 + 3 * 0.25 - 0.5 + 1) / 6, atol=1e-6)


def test_download_does_not_enter_a_round_that_the_trainer_was_not_told_of(board):
    assert board.wait("a").round == 1
    gone = board.model.key
    board.model = board.put_model("8", BASE)  # the same bytes, and so the same ETag
    board.start(9)
    board.bucket.delete([gone])
    board.sites["a"].download(board.folder / "a.safetensors")
    assert (board.sites["a"].assignment.round, board.sites["a"].assignment.model) == (1, None)
    with pytest.raises(TooLate):
        board.sites["a"].upload(trained("a"))
    assert board.written("a") == []
    assert board.wait("a").round == 9


def test_second_download_with_other_files_ends_the_round(board):
    board.bucket.put("0/config.json", b'{"lr": 0}')
    board.fetch("a")
    board.bucket.put("0/config.json", b"{}")
    board.fetch("a")
    with pytest.raises(ProtocolError, match="two downloads in round 1"):
        board.sites["a"].upload(trained("a"))
    with pytest.raises(TooLate):
        board.sites["a"].upload(trained("a"))
    assert Phase.UPDATE not in board.written("a")


def test_second_download_of_the_same_files_is_harmless(pinned):
    pinned.fetch("a")
    assert len(set(contexts(pinned).values())) == 1


def test_config_of_another_pointer_does_not_stay_in_the_trainers_folder(board):
    folder = board.folder / "config"
    board.wait("a")
    board.sites["a"].download(board.folder / "a.safetensors", config_folder=folder)
    (folder / "own.json").touch()
    board.start(2)
    board.announce(config=())
    board.site("a", state_dir=board.folder / "state of another pointer")
    board.wait("a")
    board.sites["a"].download(board.folder / "a.safetensors", config_folder=folder)
    assert [path.name for path in folder.glob("*.json")] == ["own.json"]


CHANGES = {
    "changed config": lambda board: board.put_model("1", BASE, b'{"auto_map": {}}'),
    "other shape": lambda board: board.put_model("1", BASE | {"w": np.zeros(7, np.float32)}),
    "other dtype": lambda board: board.put_model("1", BASE | {"w": np.zeros(6, np.float16)}),
}


@pytest.mark.parametrize("change", CHANGES)
def test_files_that_the_roster_does_not_pin_never_reach_the_trainer(pinned, change):
    pinned.announce(model=CHANGES[change](pinned))
    pinned.wait("a")
    with pytest.raises(ResourceError, match=pinned.roster.model_digest):
        pinned.sites["a"].download(f"{pinned.folder}/model/")
    assert not (pinned.folder / "model").exists()


@pytest.mark.parametrize("best", [False, True])
@pytest.mark.parametrize("has_roster", [False, True])
def test_final_and_best_models_are_checked_too(pinned, best, has_roster):
    pinned.wait("a")
    model = CHANGES["changed config"](pinned)
    roster = replace(pinned.roster, model_digest=None) if has_roster else None
    pinned.announce(state=SeriesState.FINISHED, model=model, best=model, roster=roster)
    pinned.wait("a")
    with pytest.raises(ResourceError, match="other config files or tensors"):
        pinned.sites["a"].download(f"{pinned.folder}/model/", best=best)
    assert not (pinned.folder / "model").exists()


def resets(board, number, *, restarts):
    board.start(number)
    if restarts:
        board.sites["a"].close()
        board.site("a")
    board.wait("a")
    return board.sites["a"].assignment.reset_state


@pytest.mark.parametrize("restarts", [False, True])
def test_trainer_resets_unless_its_last_round_was_confirmed(board, restarts):
    board.wait("a")
    assert board.sites["a"].assignment.reset_state  # its state may come from another series
    complete_round(board)
    board.start(2)
    board.show(Phase.KEYS, b"{}")  # the site is too late to train in this round
    with pytest.raises(TimeoutError):
        board.wait("a")
    assert not resets(board, 3, restarts=restarts)
    board.fetch("a")  # the coordinator abandons this round
    assert not board.sites["a"].assignment.reset_state
    assert resets(board, 4, restarts=restarts)


def test_upload_without_a_confirmation_resets_the_trainer(board):
    board.join()
    board.run(until=Phase.UPDATE)
    board.publish("bcd")
    with pytest.raises(TooLate):
        board.uploads["a"].result(30)
    assert resets(board, 2, restarts=False)


def test_round_that_ends_before_the_download_still_resets_the_trainer(board):
    board.wait("a")
    board.sites["a"].leave_round()
    board.sites["a"].download(board.folder / "a.safetensors")
    assert board.sites["a"].assignment.reset_state


def test_round_that_reopens_after_a_refused_upload_is_not_trained_again(board):
    def close_the_round_and_refuse(operation, key):
        if (operation, key) == ("http PUT", f"{board.prefix}a.safetensors"):
            board.announce(state=SeriesState.AGGREGATING)
            store.intercept = lambda method: 413 if method == "PUT" else None
            raise ConnectionError  # the retry is refused
        board.delay_polls(operation, key)

    store = board.bucket.store
    store.before = close_the_round_and_refuse
    board.join("a")
    for name in "bcd":
        board.wait(name)
    board.run(until=Phase.UPDATE)
    with pytest.raises(TooLate):
        board.uploads["a"].result(30)
    board.announce()
    with pytest.raises(TimeoutError):
        board.wait("a")


@posix_only
def test_join_does_not_train_again_in_a_round_that_only_seemed_closed(board):
    def coordinate():
        eventually(lambda: runs(board))
        board.announce(state=SeriesState.AGGREGATING)
        eventually((board.folder / "stopped").exists)
        board.announce()
        reads.clear()
        eventually(lambda: len(reads) > 10)
        board.announce(state=SeriesState.FAILED)

    def count_reads(operation, key):
        if (operation, key) == ("http GET", "seen/a/latest.json"):
            reads.append(key)
        board.delay_polls(operation, key)

    reads = []
    board.bucket.store.before = count_reads
    stop = f'trap "touch {board.folder}/stopped; exit" TERM; '
    assert join(board, trained("a"), coordinate, stop, "; sleep 60 & wait") == 3
    assert len(runs(board)) == 1


def join(board, update, coordinate, before="", after=""):
    """Run site ``a`` as a ``join`` whose trainer logs its flag and its files to ``runs``."""
    folder = board.folder
    safetensors.numpy.save_file(update, folder / "trained")
    (folder / "a.json").write_text(json.dumps(board.invitation("a").to_document()))
    (folder / "runs").touch()
    script = (
        f'cp {folder}/trained "$GRADSHARDING_UPDATE"; '
        f'echo "$GRADSHARDING_RESET_STATE" $(ls "$GRADSHARDING_MODEL_DIR") >> {folder}/runs'
    )
    arguments = ["--urls", str(folder / "a.json"), "--dir", str(folder / "a"), "--poll", "0.02"]
    arguments += ["--identity", str(folder / "a.key"), "--roster", board.roster.fingerprint]

    def coordinate_or_fail():
        try:
            coordinate()
        except BaseException:
            board.announce(state=SeriesState.FAILED)
            raise

    with ThreadPoolExecutor(1) as pool:
        coordinator = pool.submit(coordinate_or_fail)
        status = main(["join", *arguments, "--exec", f"sh -c '{before}{script}{after}'"])
        coordinator.result()
    return status


def runs(board):
    return (board.folder / "runs").read_text().splitlines()


@posix_only
def test_join_keeps_no_config_file_that_the_context_omits(board):
    def coordinate():
        eventually(lambda: runs(board))
        (board.folder / "a/model/tokenizer.json").touch()  # as another pointer would leave it
        board.pointer = replace(board.pointer, round=2, prefix="2/updates/", config=())
        board.announce()
        eventually(lambda: len(runs(board)) == 2)
        board.announce(state=SeriesState.FAILED)

    assert join(board, trained("a"), coordinate) == 3
    assert runs(board) == ["1 config.json model.safetensors", "1 model.safetensors"]


@posix_only
def test_join_stops_after_three_rounds_with_a_nan(board, capsys, monkeypatch):
    monkeypatch.setenv(FAILURE_VARIABLE, str(board.folder / "failure"))
    told = []

    def has_skipped(number):
        told.append(capsys.readouterr().err)
        return f"skipping round {number}" in "".join(told)

    def coordinate():
        for number in (1, 2, 3):
            board.start(number)
            for name in "bcd":
                board.wait(name)
            board.run(until=Phase.UPDATE)
            if number < 3:
                eventually(lambda number=number: has_skipped(number))

    assert join(board, BASE | {"w": np.full(6, np.nan, np.float32)}, coordinate) == 3
    assert len(runs(board)) == 3
    assert "3 rounds in a row" in "".join([*told, capsys.readouterr().err])
    assert read_failure(board.folder / "failure").cause is Cause.INVALID  # no pod restarts it


@posix_only
@pytest.mark.parametrize(("mode", "count"), [(0o600, 0), (0o640, 1), (0o604, 1)])
def test_key_that_others_can_read_causes_a_warning(board, caplog, mode, count):
    (board.folder / "a.key").chmod(mode)
    board.site("a")
    assert caplog.text.count("chmod 600") == count


def test_old_roster_causes_one_warning(board, caplog):
    for number in (1, 2):
        board.start(number)
        board.wait("a")
    assert caplog.text.count("has no modelDigest") == 1


def test_new_roster_causes_no_warning(pinned, caplog):
    pinned.wait("a")
    assert "modelDigest" not in caplog.text


def test_site_of_a_recreated_series_is_told_the_remedy(board):
    Ledger(board.folder / "a.key").enter(board.roster, 7)
    with pytest.raises(TimeoutError):
        board.wait("a")
    assert ["spec.secureAggregation.id" in message for message in board.told] == [True]


@posix_only
def test_key_has_one_record_behind_any_link(board):
    key = board.folder / "a.key"
    links = [board.folder / "first.key", board.folder / "second.key"]
    for link in links:
        link.symlink_to(key)
    assert Ledger(links[0]).enter(board.roster, 3) is None
    assert [Ledger(path).enter(board.roster, 3) for path in (key, links[1])] == [3, 3]
    assert [path.name for path in board.folder.glob("*.state")] == ["a.key.state"]


@posix_only
@pytest.mark.parametrize("highest_is_at_link", [False, True])
def test_records_of_an_earlier_release_are_merged(board, highest_is_at_link):
    key = board.folder / "a.key"
    link = board.folder / "link.key"
    link.symlink_to(key)
    for path, number in zip((key, link), (2, 5) if highest_is_at_link else (5, 2), strict=True):
        Path(f"{path}.state").mkdir()
        record = {"round": number, "roster": board.roster.to_document()}
        Path(f"{path}.state", f"{board.roster.id}.json").write_text(json.dumps(record))
    assert Ledger(link).enter(board.roster, 4) == 5
    assert Ledger(key).enter(board.roster, 4) == 5


@posix_only
def test_record_stays_next_to_the_link_if_the_key_is_in_a_read_only_folder(board):
    (board.folder / "a.key.state").touch()  # blocks the folder, also for root
    link = board.folder / "link.key"
    link.symlink_to(board.folder / "a.key")
    assert [Ledger(link).enter(board.roster, 3) for _ in range(2)] == [None, 3]
