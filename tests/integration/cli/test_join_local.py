"""``join`` and the tensors that a series excludes, with and without ``--keep-local``."""

import os
import sys
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from dataclasses import replace
from types import SimpleNamespace

import numpy as np
import pytest
import safetensors.numpy
from support.memory_store import MemoryStore
from support.secure_sites import BASE, Board
from support.sharded_folders import save_shards
from support.stepped_series import SteppedSeries, initial_tensors, model_key, noise, update_key
from support.sweeps import crossed

from gradsharding._shared.secure.phases import Phase
from gradsharding._site.joining.command.trainer import CommandTrainer
from gradsharding._site.joining.errors import TrainerFailed
from gradsharding._site.joining.local_folder import LOCAL, LocalFolder
from gradsharding._site.joining.loop import JoinLoop
from gradsharding._site.joining.options import JoinOptions
from gradsharding._site.joining.preflight import Preflight
from gradsharding._site.joining.workspace import STATE, Workspace
from gradsharding._site.model_files.filesystem import DiskFull
from gradsharding.api.pointer import SeriesState, Validation
from gradsharding.cli.commands.client.site_display import SiteDisplay
from gradsharding.client import Federation, load
from gradsharding.errors import UpdateError

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="the trainer is a shell script")

# It saves both of its models, and delivers the update that the test has prepared.
TRAINER = """cd "$0"; seen=seen-$GRADSHARDING_ROUND; rm -rf $seen; mkdir $seen
cp -R "$GRADSHARDING_MODEL" "$GRADSHARDING_MODEL_DIR" $seen
cp -R trained-$GRADSHARDING_ROUND "$GRADSHARDING_UPDATE"
"""
EXCLUDES = Validation(exclude=("b",))
KINDS = {
    "plain": {"compression": None, "validation": EXCLUDES},
    "late": {"compression": None, "max_staleness": 1},
    "compressed": {},
}


class Stop(Exception):
    """Ends ``join`` as a crash would."""


def head(number):
    return np.full(4, 10 * number, np.float32)


def trained(number):
    return initial_tensors() | {"w": noise(0, 1) + noise(number)}


def options_for(folder, **changes):
    command = ["sh", "-ec", TRAINER, str(folder)]
    return replace(
        JoinOptions(
            CommandTrainer("t", command), num_examples=1, poll_seconds=0.02, keeps_local=True
        ),
        **changes,
    )


def models_in(folder):
    """Load ``GRADSHARDING_MODEL``, after comparing it with ``GRADSHARDING_MODEL_DIR``."""
    model = load(folder / "model.safetensors")
    np.testing.assert_equal(dict(load(folder / "model")), dict(model))
    return model


class Series(SteppedSeries):
    """Three rounds that exclude ``b``. As in a real series, plain rounds omit it from the model."""

    def __init__(self, bucket, folder, kind):
        self.kind = kind
        self.changes = dict(KINDS[kind])
        super().__init__(bucket, folder, updates={"tensors": {"exclude": ["b"]}})
        self.directory = folder / "site"
        self.before_upload = lambda: None
        for number in (1, 2, 3):
            self.prepare(number, b=head(number))

    def prepare(self, number, metadata=None, **tensors):
        update = trained(number) | tensors
        safetensors.numpy.save_file(update, self.folder / f"trained-{number}", metadata)

    def publish(self, state=SeriesState.COLLECTING, **changes):
        if state is SeriesState.FINISHED:
            changes["validation"] = None
        super().publish(state, **self.changes | changes)

    def step(self):
        if self.kind == "plain":
            self.bucket.put(model_key(self.round), self.bucket.get(update_key(self.round)))
        else:
            self.aggregate(others=0)
        if self.round < 3:
            self.advance()
        else:
            self.before = self.round
            self.publish(SeriesState.FINISHED)

    def join(self, until=None, shard_size=None, name="s", **changes):
        """Run ``join`` to the end, or until round ``until`` opens."""
        series = self

        class Site(Federation):
            def wait(self, **options):
                if series.round == until:
                    raise Stop
                return super().wait(**options)

            def upload(self, update, **options):
                series.before_upload()
                sent = super().upload(update, **options)
                series.step()
                return sent

        workspace = Workspace(self.directory, name, shard_size)
        with Site(urls=self.urls(), state_dir=self.directory / STATE) as site:
            try:
                loop = JoinLoop(site, workspace, options_for(self.folder, **changes), SiteDisplay())
                assert loop.run() is SeriesState.FINISHED
            except Stop:
                return

    def skip_first_round(self):
        """Close a plain round 1 without this site."""
        shared = initial_tensors(1)
        del shared["b"]
        self.bucket.put(model_key(1), safetensors.numpy.save(shared))
        self.advance()

    def seen(self, number):
        return models_in(self.folder / f"seen-{number}")


@pytest.fixture
def start(tmp_path):
    with MemoryStore() as store:
        yield lambda kind="plain": Series(store.bucket("federation"), tmp_path, kind)


def warnings_in(capsys):
    return [line for line in capsys.readouterr().err.splitlines() if "--keep-local" in line]


def stop():
    raise Stop


@crossed(kind=KINDS, shard_size=[None, 1000])
def test_local_values_reach_each_round_and_the_final_model(start, capsys, kind, shard_size):
    series = start(kind)
    (series.folder / "trained-2").unlink()
    save_shards(series.folder / "trained-2", trained(2) | {"b": head(2)})
    series.join(until=3, shard_size=shard_size)
    series.join(shard_size=shard_size)
    models = [*map(series.seen, (1, 2, 3)), models_in(series.directory)]
    for number, model in enumerate(models):
        stored = safetensors.numpy.load(series.bucket.get(model_key(number)))
        local = {"b": head(number)} if number else {}
        np.testing.assert_equal(dict(model), stored | local)
    for number in (1, 2, 3):
        assert "b" not in safetensors.numpy.load(series.bucket.get(update_key(number)))
    messages = capsys.readouterr().err
    assert "warning" not in messages
    assert "full model" not in messages  # the state folder's copy has the stored bytes
    series.join(shard_size=shard_size)  # after the end, it downloads the final model again
    np.testing.assert_equal(models_in(series.directory)["b"], head(3))


@pytest.mark.parametrize("kind", KINDS)
def test_values_are_kept_without_the_flag_also_across_a_restart(start, capsys, kind):
    series = start(kind)
    series.join(until=3, keeps_local=False)
    series.join(keeps_local=False)
    heads = [series.seen(2)["b"], series.seen(3)["b"], models_in(series.directory)["b"]]
    np.testing.assert_equal(heads, [head(1), head(2), head(3)])
    for number in (1, 2, 3):
        assert "b" not in safetensors.numpy.load(series.bucket.get(update_key(number)))
    assert "warning" not in capsys.readouterr().err


def test_frozen_tensor_is_copied_only_once_it_has_changed(start, capsys):
    series = start("compressed")
    series.prepare(1, b=initial_tensors()["b"].astype(np.float16))
    series.join(until=2, keeps_local=False)
    assert not LocalFolder(series.directory).has_values
    series.join(keeps_local=False)
    np.testing.assert_equal(series.seen(2)["b"], initial_tensors()["b"], strict=True)
    np.testing.assert_equal(series.seen(3)["b"], head(2))
    assert warnings_in(capsys) == []


def test_first_values_survive_a_failure_while_they_are_stored(start):
    series = start()
    obstacle = series.directory / LOCAL / "tensors.safetensors.partial"
    command = ["sh", "-ec", f"mkdir -p {obstacle}; {TRAINER}", str(series.folder)]
    with pytest.raises(IsADirectoryError):
        series.join(keeps_local=False, trainer=CommandTrainer("t", command))
    obstacle.rmdir()
    series.skip_first_round()
    series.join(until=3, keeps_local=False)
    np.testing.assert_equal(series.seen(2)["b"], head(1))


def test_trainer_of_deltas_is_warned_once_without_the_flag(start, capsys):
    series = start("compressed")
    for number in (1, 2, 3):
        series.prepare(number, {"gradsharding.content": "Deltas"}, b=head(number))
    series.join(keeps_local=False)
    assert capsys.readouterr().err.count("must save and restore") == 1
    assert not LocalFolder(series.directory).has_values


def test_secure_site_keeps_values_only_with_the_flag(start, capsys):
    series = start()
    series.join(until=3, keeps_local=False, is_secure=True)
    [warning] = warnings_in(capsys)
    assert "'b'" in warning
    assert "b" not in series.seen(2)
    assert not LocalFolder(series.directory).has_values

    series.join(is_secure=True)
    np.testing.assert_equal(series.seen(3)["b"], head(2))


def test_initial_values_outlast_a_missed_first_round(start, capsys):
    series = start()
    with pytest.raises(TrainerFailed):
        series.join(trainer=CommandTrainer("t", ["false"]))
    series.skip_first_round()
    series.join(until=3)
    np.testing.assert_equal(series.seen(2)["b"], initial_tensors()["b"])
    assert warnings_in(capsys) == []


def test_newcomer_is_told_that_the_model_lacks_the_tensors(start, capsys):
    series = start()
    series.skip_first_round()
    series.join()
    [warning] = warnings_in(capsys)
    assert "must initialize" in warning
    assert "b" not in series.seen(2)
    np.testing.assert_equal(series.seen(3)["b"], head(2))


def test_secure_site_never_keeps_the_values_of_a_model(start):
    series = start()  # its pointer claims that the round has no base
    with pytest.raises(TrainerFailed):
        series.join(trainer=CommandTrainer("t", ["false"]), is_secure=True)
    assert not LocalFolder(series.directory).has_values


def test_secure_run_without_flag_leaves_kept_values_alone(start, capsys):
    series = start()
    series.join(until=2)
    series.join(until=3, keeps_local=False, is_secure=True)
    [warning] = warnings_in(capsys)
    assert LOCAL in warning
    series.join()
    np.testing.assert_equal(series.seen(3)["b"], head(1))


@pytest.mark.parametrize("has_patterns", [False, True])
def test_flag_without_excluded_tensors_is_reported_once(start, capsys, has_patterns):
    series = start()
    series.changes["validation"] = Validation(exclude=("other",) if has_patterns else ())
    series.publish()
    series.join()
    assert len(warnings_in(capsys)) == 1


def test_values_survive_a_failure_while_they_are_stored(start):
    series = start()
    series.join(until=2)
    obstacle = series.directory / LOCAL / "tensors.safetensors.partial"
    obstacle.mkdir()
    with pytest.raises(IsADirectoryError):
        series.join()
    obstacle.rmdir()
    series.bucket.put(model_key(2), series.bucket.get(model_key(1)))
    series.advance()  # the round closes without this site
    series.join()
    np.testing.assert_equal(series.seen(3)["b"], head(2))


@pytest.mark.parametrize("value", [np.nan, np.inf, -np.inf])
def test_non_finite_value_does_not_replace_the_values(start, capsys, value):
    series = start()
    series.prepare(2, b=head(value))
    series.join()
    np.testing.assert_equal(series.seen(3)["b"], head(1))
    assert "NaN in 'b'" in capsys.readouterr().err


@pytest.mark.parametrize(("value", "is_kept"), [(-np.inf, True), (np.inf, False)])
def test_newcomer_keeps_a_mask_but_no_overflow(start, value, is_kept):
    series = start()
    series.skip_first_round()
    for number in (2, 3):
        series.prepare(number, b=np.array([number, value], np.float32))
    series.join()
    np.testing.assert_equal(models_in(series.directory).get("b"), [3, value] if is_kept else None)


@pytest.mark.parametrize("value", [2, np.inf])
def test_going_back_warns_once_and_leaves_finite_values(start, capsys, value):
    series = start()
    series.prepare(2, b=head(value))
    series.join(until=3)
    series.changes["restart_round"] = 3
    series.publish()
    series.join()
    np.testing.assert_equal(series.seen(3)["b"], head(2 if value == 2 else 1))
    [warning] = [line for line in capsys.readouterr().err.splitlines() if "discarded" in line]
    assert "'b'" in warning
    assert LOCAL in warning


@pytest.mark.parametrize("shard_size", [None, 1000])
def test_local_tensor_may_have_its_own_shape_and_dtype(start, shard_size):
    series = start("compressed")
    own = np.arange(7, dtype=np.float16)
    series.prepare(1, b=own)
    series.join(until=3, shard_size=shard_size)
    np.testing.assert_array_equal(series.seen(2)["b"], own, strict=True)


@pytest.mark.parametrize("is_recreated", [False, True])
def test_values_of_another_series_are_moved_aside(start, is_recreated):
    series = start()
    series.join(until=3)
    series.bucket.delete([update_key(1), update_key(2)])
    series.round = 1
    series.before = None
    series.publish()
    series.join(until=2, name="s" if is_recreated else "other")
    np.testing.assert_equal(series.seen(1)["b"], initial_tensors()["b"])
    moved = load(series.directory / "previous-1/local/tensors.safetensors")
    np.testing.assert_equal(dict(moved), {"b": head(2)})


@pytest.mark.parametrize(
    ("before", "after", "is_kept"),
    [("old", "new", False), ("old", "old", True), (None, "new", True), ("old", None, True)],
)
def test_series_that_is_created_again_in_round_1_gets_no_old_values(start, before, after, is_kept):
    series = start()
    series.publish(instance=before)
    series.before_upload = stop
    series.join()
    series.before_upload = lambda: None
    series.publish(instance=after, trainer_settings={"trains": "again"})

    series.join(until=2)

    np.testing.assert_equal(series.seen(1)["b"], head(1) if is_kept else initial_tensors()["b"])


@pytest.mark.parametrize(("instance", "is_kept"), [("continued-new", True), ("new", False)])
def test_new_instance_in_a_later_round_keeps_values_only_as_a_continuation(
    start, instance, is_kept
):
    series = start()
    series.join(until=2)
    series.publish(instance=instance)

    series.join(until=3)

    assert np.array_equal(series.seen(2).get("b"), head(1)) == is_kept


def test_update_with_a_split_tie_is_not_sent_even_after_a_restart(start):
    series = start()
    series.prepare(1, {"b": "w"}, b=trained(1)["w"].copy())
    for _ in range(2):
        with pytest.raises(UpdateError, match=r"excludes 'b'.*aggregated 'w'"):
            series.join()
    assert series.bucket.stat(update_key(1)) is None

    series.prepare(1, b=trained(1)["w"].copy())  # a mere copy
    series.join(until=2)
    assert series.bucket.stat(update_key(1)) is not None


@pytest.mark.parametrize("kind", ["plain", "compressed"])
@pytest.mark.parametrize("when", ["between rounds", "during training", "before a restart"])
def test_dropped_pattern_sends_nothing(start, kind, when):
    series = start(kind)
    series.join(until=2)

    def drop_pattern():
        series.publish(validation=None)

    if when == "during training":
        series.before_upload = drop_pattern
    else:
        if when == "before a restart":
            series.before_upload = stop
            series.join()
        drop_pattern()
    with pytest.raises(UpdateError, match="now aggregates 'b'"):
        series.join()
    assert series.bucket.stat(update_key(2)) is None


@pytest.mark.parametrize("is_marked", [False, True])
def test_deltas_are_rejected(start, is_marked):
    series = start("compressed")
    if is_marked:
        series.prepare(1, {"gradsharding.content": "Deltas"})
    else:
        series.publish(content="Deltas")
    with pytest.raises(UpdateError, match="--keep-local needs the weights"):
        series.join()
    assert not LocalFolder(series.directory).has_values


def test_damaged_values_are_an_error(start):
    series = start()
    series.join(until=2)
    os.truncate(series.directory / LOCAL / "tensors.safetensors", 20)
    with pytest.raises(UpdateError, match=r"tensors\.safetensors are damaged"):
        series.join()


def test_disk_check_counts_local_tensors(start, monkeypatch):
    series = start()
    size = 1 << 20
    series.prepare(1, b=np.zeros(size, np.uint8))
    series.join(until=2)
    # The model is small. The tensors are needed four times, and are there twice already.
    usage = SimpleNamespace(free=size, total=1 << 40)
    monkeypatch.setattr("shutil.disk_usage", lambda _: usage)
    workspace = Workspace(series.directory, "s")
    options = {"num_examples": 1, "weighted": True, "state_dict": None, "checks_sizes": True}
    with series.client() as site:
        pointer = site.poll()
        with pytest.raises(DiskFull):
            Preflight(site, workspace, "a", **options).check_model(pointer)
        usage.free = 3 * size
        Preflight(site, workspace, "a", **options, keeps_local=True).check_model(pointer)


def test_secure_site_returns_to_the_values_before_an_unconfirmed_round(tmp_path, capsys):
    directory = tmp_path / "site"
    for number in (1, 2, 3):
        safetensors.numpy.save_file(BASE | {"frozen": head(number)}, tmp_path / f"trained-{number}")
    with (
        MemoryStore() as store,
        ThreadPoolExecutor(1) as pool,
        closing(Board(store.bucket("federation"), tmp_path)) as board,
    ):
        store.before = board.delay_polls
        site = board.site("a", state_dir=directory / STATE)
        loop = JoinLoop(
            site, Workspace(directory, "s"), options_for(tmp_path, is_secure=True), SiteDisplay()
        )
        status = pool.submit(loop.run)
        try:
            for number in (1, 2, 3):
                if number > 1:
                    board.start(number)
                board.join("bc")
                # The coordinator abandons round 2 once it has the updates.
                board.run("abc", until=Phase.UPDATE if number == 2 else None)
                if number == 2:
                    board.messages("abc")
                    board.announce(state=SeriesState.AGGREGATING)
                for upload in board.uploads.values():
                    upload.exception(30)
            np.testing.assert_allclose(board.mean(), (3 * 0.25 - 0.5) / 5, atol=1e-6)
        finally:
            board.announce(state=SeriesState.FINISHED, validation=None)
        assert status.result(30) is SeriesState.FINISHED
    seen = [models_in(tmp_path / f"seen-{number}")["frozen"] for number in (1, 2, 3)]
    np.testing.assert_equal(seen, [BASE["frozen"], head(1), head(1)])
    np.testing.assert_equal(models_in(directory)["frozen"], head(3))
    [warning] = warnings_in(capsys)
    assert "between rounds" in warning
