"""Whole series with two sites of two ranks each, under ``torchrun``.

The same four processes serve one test after another, because starting them takes longer than a series.
"""

import json
import shutil
from pathlib import Path

import pytest
import torch
from support.e2e.waiting import wait_for
from support.sweeps import soak
from training.live_series import MODEL, PATIENCE, in_thread
from training.regression import (
    DILOCO,
    Counter,
    Learner,
    assert_outer_steps,
    distance,
    make_model,
    simulate,
)
from training.torchrun import Torchrun

from gradsharding._shared.documents.status_notice import SiteState, status_key
from gradsharding.training import Site

SITES = ("north", "south")
ROUNDS = 10


class RunningSite:
    """The two ranks of a site, which run the tasks of ``ranks.py``."""

    def __init__(self, name, folder):
        self.name = name
        self.folders = [folder / f"rank-{rank}" for rank in range(2)]
        for rank_folder in self.folders:
            rank_folder.mkdir()
        self.job = Torchrun(Path(__file__).with_name("ranks.py"), folder=folder)
        self._tasks = 0

    @property
    def invitation(self):
        return self.folders[0] / f"invitation-{self._tasks}.json"

    @property
    def results(self):
        return [folder / f"result-{self._tasks}.pt" for folder in self.folders]

    @property
    def is_idle(self):
        return self._tasks == 0 or all(file.exists() for file in self.results)

    def start(self, function, series, **arguments):
        self._tasks += 1
        shutil.copy(series.invitation(self.name), self.invitation)
        task = {"function": function, "name": self.name, "invitation": self.invitation.name}
        for folder in self.folders:
            (folder / "task").write_text(json.dumps(task | arguments))
            (folder / "task").rename(folder / f"task-{self._tasks}.json")

    def have_file(self, name):
        return all((folder / name).exists() for folder in self.folders)


def wait_until(condition, *sites):
    """Wait for a condition, but fail as soon as one of the sites has crashed."""

    def probe():
        for site in sites:
            assert site.job.process.poll() is None, site.job.output()
        return condition()

    wait_for("the sites", probe, PATIENCE)


def results_of(*sites):
    """Wait for the sites' tasks. Return what each rank of each site returned."""
    wait_until(lambda: all(site.is_idle for site in sites), *sites)
    return [torch.load(file) for site in sites for file in site.results]


@pytest.fixture(scope="module")
def running():
    sites = {}
    yield sites
    for site in sites.values():
        site.job.kill()


def _lend(name, running, tmp_path_factory):
    """Yield a site. One that a test leaves in the middle of a task is replaced."""
    if name not in running:
        running[name] = RunningSite(name, tmp_path_factory.mktemp(name))
    yield running[name]
    print(running[name].job.output())
    if not running[name].is_idle:
        running.pop(name).job.kill()


@pytest.fixture
def north(running, tmp_path_factory):
    yield from _lend("north", running, tmp_path_factory)


@pytest.fixture
def sites(north, running, tmp_path_factory):
    for south in _lend("south", running, tmp_path_factory):
        yield [north, south]


def train(series, sites, rounds, **arguments):
    """Run a series, and check that every rank had each global model. Return these models."""
    for site in sites:
        site.start("train", series, **arguments)
    ranks = results_of(*sites)
    assert series.wait().completed == rounds
    models = [series.model(number) for number in range(rounds + 1)]
    for loaded in ranks:
        torch.testing.assert_close(loaded, models, rtol=0, atol=0)
    return models[1:]


@pytest.mark.parametrize("aggregation", [soak(None), DILOCO], ids=["FedAvg", "DiLoCo"])
def test_fsdp2_models_match_the_outer_step_of_pytorch(start_series, sites, aggregation):
    series = start_series(make_model(), SITES, ROUNDS, aggregation=aggregation)
    train(series, sites, ROUNDS, wrapper="fsdp", dtype="float32")
    assert_outer_steps(series, ROUNDS, aggregation)


def reset_adam(learner):
    learner.optimizer.state.clear()


def reset_learning_rate(learner):
    for group in learner.optimizer.param_groups:
        group["lr"] = group["initial_lr"]


def test_fsdp2_run_matches_plain_pytorch_only_if_the_optimizer_continues(start_series, sites):
    initial = make_model(dtype=torch.float64)
    series = start_series(initial, SITES, ROUNDS, aggregation=DILOCO)
    models = train(series, sites, ROUNDS, wrapper="fsdp", dtype="float64")

    expected = simulate(initial, SITES, ROUNDS, DILOCO)
    torch.testing.assert_close(models, expected, rtol=0, atol=1e-10)
    for reset in (reset_adam, reset_learning_rate):
        with_reset = simulate(initial, SITES, ROUNDS, DILOCO, before_round=reset)
        assert distance(models[0], with_reset[0]) < 1e-10
        assert distance(models[-1], with_reset[-1]) > 1e-2


def test_ddp_run_matches_plain_pytorch(start_series, sites):
    initial = make_model(dtype=torch.float64)
    series = start_series(initial, SITES, 2)
    models = train(series, sites, 2, wrapper="ddp", dtype="float64")
    torch.testing.assert_close(models, simulate(initial, SITES, 2), rtol=0, atol=1e-10)
    record = json.loads(series.bucket.get(MODEL.format(round=1) + ".sites.series.json"))
    assert set(record["values"]["loss"]) == set(SITES)


def test_overlapping_ranks_train_during_the_exchange_and_merge_at_one_step(start_series, sites):
    north, south = sites
    series = start_series(Counter(), SITES, 2)
    for site in sites:
        site.start("overlap", series)
    wait_until(lambda: north.have_file("training"), *sites)
    assert not series.results
    for folder in south.folders:
        (folder / "go").touch()
    ranks = results_of(*sites)

    # North's snapshot was 1 and the first model is 513. The merge adds the difference.
    assert series.model(1)["value"].tolist() == [513] * 5
    steps = len(ranks[0]["values"])
    expected = [*range(2, steps + 1), 513 + steps]
    for rank in ranks[:2]:
        assert [shard.unique().item() for shard in rank["values"]] == expected
    # South never calls should_stop, so its merge happens in submit.
    assert series.update(2, "north")["value"].tolist() == [513 + steps] * 5
    assert series.update(2, "south")["value"].tolist() == [513 + 1025] * 5
    for rank in ranks:
        assert distance(rank["final"], series.model(2)) == 0


def test_killed_site_resumes_from_its_checkpoint(start_series, sites):
    north, south = sites
    initial = make_model(dtype=torch.float64)
    series = start_series(initial, SITES, 3)
    north.start("train", series, wrapper="ddp", dtype="float64")
    south.start("train", series, wrapper="ddp", dtype="float64", hang_in=2)
    wait_until(lambda: south.have_file("hanging"), *sites)
    south.job.kill()

    # It returns as a single process, which takes the same steps and saves a start of torchrun.
    learner = Learner(make_model("restarted", torch.float64), "south")
    learner.load_state_dict(torch.load(south.folders[0] / "checkpoint.pt"))

    def resume():
        numbers = []
        with Site(
            learner.model,
            south.invitation,
            optimizer=learner.optimizer,
            scheduler=learner.scheduler,
            state_dir=south.folders[0] / "gradsharding",
        ) as site:
            for current in site.rounds():
                numbers.append(current.number)
                learner.train(site, current)
        return numbers

    assert in_thread(resume).result(PATIENCE) == [2, 3]
    expected = simulate(initial, SITES, 3)[-1]
    for final in (learner.model.state_dict(), *(loaded[-1] for loaded in results_of(north))):
        assert distance(final, expected) < 1e-10


@pytest.mark.parametrize("failing_rank", [0, 1])
def test_error_of_one_rank_ends_the_other_with_the_cause(start_series, north, failing_rank):
    series = start_series(Counter(), SITES, 1)
    north.start("end_early", series, failing_rank=failing_rank)
    errors = results_of(north)
    assert series.bucket.get(status_key("sites/1/updates/", "north")) == SiteState.FAILED.body
    assert errors.pop(failing_rank) == ["ValueError", "the batch is corrupt"]
    cause = f"rank {failing_rank} failed with ValueError: the batch is corrupt"
    assert errors == [["RankFailed", cause]]


@pytest.mark.parametrize("gpu_ranks", [[0, 1], [0]], ids=["all", "one"])
def test_model_travels_between_gpus_if_all_ranks_have_one(start_series, north, gpu_ranks):
    series = start_series(make_model(), ["north"], 2)
    north.start("train_on_gpus", series, gpu_ranks=gpu_ranks)
    model_bytes = sum(tensor.nbytes for tensor in series.model(0).values())
    for rank in results_of(north):
        assert distance(rank["final"], series.model(2)) == 0
        routes = {(group, device) for group, device, _ in rank["routes"]}
        if gpu_ranks == [0]:
            assert routes == {("own", "cpu")}
            continue
        assert routes == {("own", "cpu"), ("default", "cuda")}
        between_gpus = sum(size for _, device, size in rank["routes"] if device == "cuda")
        assert between_gpus >= 4 * model_bytes  # three global models and a snapshot


@pytest.mark.parametrize("device", ["cpu", "cuda"])
def test_failed_read_leaves_no_rank_in_a_broadcast(start_series, north, device):
    north.start("fail_to_read", start_series(Counter(), SITES, 1), device=device)
    first, second = results_of(north)
    assert first == ["UpdateError", "the file has changed"]
    assert second == ["RankFailed", "rank 0 failed with UpdateError: the file has changed"]


def test_all_ranks_recover_from_a_nan_in_the_shards_of_one(start_series, north):
    series = start_series(make_model(), ["north"], 2, updates={"tensors": {"exclude": ["2.*"]}})
    north.start("recover", series)
    for first, second in results_of(north):
        torch.testing.assert_close(second, first, rtol=0, atol=0)


def test_ranks_that_make_different_calls_end(start_series, north):
    north.start("end_early", start_series(Counter(), SITES, 1), rank_0_skips_a_call=True)
    first, second = results_of(north)
    assert first[0] == second[0] == "RankFailed"
    assert "rank 0 is in submit" in first[1]
    assert "rank 1 is in should_stop" in second[1]


def test_revoked_invitation_ends_all_ranks_in_should_stop(start_series, north):
    series = start_series(Counter(), SITES, 1)
    series.invite("north", seconds=60)  # a site checks a short invitation more often
    (north.folders[0] / "stepping").unlink(missing_ok=True)
    north.start("end_early", series)
    wait_until((north.folders[0] / "stepping").exists, north)
    series.revoke("north")
    first, second = results_of(north)
    assert first[0] == "MemberRemoved"
    assert second == first


def test_all_ranks_close_only_after_an_overlapping_upload(start_series, north):
    north.start("leave_after_submit", start_series(Counter(), SITES, 1))
    first, second = results_of(north)
    assert first[0] == "UpdateError"
    assert "num_examples" in first[1]
    assert second == first


def test_killed_rank_ends_the_other(start_series, north):
    """This is the last test, because the site's processes do not survive it."""
    north.start("lose_rank", start_series(Counter(), SITES, 1))
    result = north.results[0]
    wait_until(result.exists, north)
    kind, message = torch.load(result)
    assert kind == "RankFailed"
    assert "another rank was killed" in message
