"""What ``join`` tells its trainer of a round's settings, and of a series that has gone back."""

import json
import sys

import pytest
from support.memory_store import MemoryStore
from support.stepped_series import SteppedSeries

from gradsharding._site.joining.command.trainer import CommandScorer, CommandTrainer
from gradsharding._site.joining.loop import JoinLoop
from gradsharding._site.joining.options import JoinOptions
from gradsharding._site.joining.workspace import STATE, Workspace
from gradsharding.api.pointer import SeriesState
from gradsharding.cli.commands.client.site_display import SiteDisplay
from gradsharding.client import Federation

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="the trainer is a shell script")

# It logs what it was told, and then damages the file of settings.
SCRIPT = """cd "$0"
echo "$1 $GRADSHARDING_ROUND ${GRADSHARDING_RESET_STATE:-0} $(cat "$GRADSHARDING_SETTINGS")" >> runs
env >> variables
echo damaged > "$GRADSHARDING_SETTINGS"
cp "$GRADSHARDING_MODEL" "$GRADSHARDING_UPDATE"
"""


class Killed(Exception):
    """Ends ``join`` as a crash would."""


@pytest.fixture
def series(tmp_path):
    with MemoryStore() as store:
        yield SteppedSeries(store.bucket("federation"), tmp_path)


def join_until_upload(series, *, evaluates=False, uploads=True):
    """Run ``join`` through one round, and return the runs of its commands so far."""

    class Site(Federation):
        def upload(self, update, **options):
            if uploads:
                super().upload(update, **options)
            raise Killed

    command = ["sh", "-ec", SCRIPT, str(series.folder)]
    scorer = CommandScorer([*command, "evaluate"]) if evaluates else None
    options = JoinOptions(
        CommandTrainer("t", [*command, "train"]), num_examples=1, poll_seconds=0.02, scorer=scorer
    )
    folder = series.folder / "site"
    with Site(urls=series.urls(), state_dir=folder / STATE) as site, pytest.raises(Killed):
        JoinLoop(site, Workspace(folder, "s"), options, SiteDisplay()).run()
    return (series.folder / "runs").read_text().splitlines()


def test_each_run_gets_its_rounds_settings_only_as_a_file(series):
    settings = {"lr": 1e-5, "note": "$(touch injected) \u00e9", "layers": [1, None]}
    series.publish(trainer_settings=settings, evaluation="evaluations/")
    join_until_upload(series, evaluates=True)
    series.close()
    runs = [line.split(" ", 3) for line in join_until_upload(series)]

    told = [(command, number, json.loads(text)) for command, number, _, text in runs]
    assert told == [("evaluate", "1", settings), ("train", "1", settings), ("train", "2", {})]
    assert "injected" not in (series.folder / "variables").read_text()
    assert not (series.folder / "injected").exists()


@pytest.mark.parametrize(("epochs", "runs"), [(1, 1), (2, 2)])
def test_finished_update_is_reused_only_with_the_same_settings(series, epochs, runs):
    series.publish(trainer_settings={"epochs": 1})
    join_until_upload(series, uploads=False)
    series.publish(trainer_settings={"epochs": epochs})
    assert len(join_until_upload(series)) == runs


def test_trainer_resets_and_trains_again_after_the_series_has_gone_back(series):
    join_until_upload(series, uploads=False)
    series.go_back(None)
    join_until_upload(series)
    series.close()
    assert join_until_upload(series) == ["train 1 0 {}", "train 2 1 {}", "train 3 0 {}"]


def test_final_model_is_replaced_when_a_finished_series_goes_back(series):
    class Site(Federation):
        def download(self, path, **options):
            done = super().download(path, **options)
            finals.append(done.path.read_bytes())
            if len(finals) == 2:
                raise Killed
            series.before = 1
            series.publish(SeriesState.FINISHED, restart_round=3)
            return done

    finals = []
    series.close()
    series.finish()
    options = JoinOptions(
        CommandTrainer("t", ["false"]), num_examples=1, poll_seconds=0.02, wait_for_rounds=True
    )
    with Site(urls=series.urls(), state_dir=series.state) as site, pytest.raises(Killed):
        JoinLoop(site, Workspace(series.folder / "site", "s"), options, SiteDisplay()).run()
    assert finals == [series.bucket.get(f"{number}/model.safetensors") for number in (2, 1)]
