"""A series without rounds under the operator."""

import pytest
import safetensors.numpy
from support.e2e.waiting import wait_for
from support.member_scenario import MODEL, PATIENCE, POINTER, START

from gradsharding._shared.documents.evaluation import read_record
from gradsharding.client import Federation

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(300), pytest.mark.xdist_group("members")]


def test_series_without_rounds_succeeds_once_its_members_have_scored(
    coordinator, federation, tmp_path
):
    losses = {"north": 1.0, "south": 3.0}
    federation.bucket.put(MODEL.format(round=0), safetensors.numpy.save({"w": START}))
    coordinator.changes = {"evaluation": {}}
    coordinator.apply(list(losses), 0)
    for name in losses:
        coordinator.invite(name, tmp_path / f"{name}.json", 3600)
    coordinator.start()
    wait_for("the wait for scores", lambda: "Evaluating" in coordinator.columns(), PATIENCE)

    for name, loss in losses.items():
        with Federation(urls=tmp_path / f"{name}.json", state_dir=tmp_path) as site:
            assert site.wait(timeout_seconds=PATIENCE).only_scores
            site.download(tmp_path / f"{name}.safetensors")
            assert site.submit_evaluation({"loss": loss}, 10)

    wait_for("the end", lambda: "Finished" in coordinator.columns(), PATIENCE)
    (condition,) = coordinator.get()["status"]["conditions"]
    assert (condition["type"], condition["status"]) == ("Succeeded", "True")
    assert read_record(federation.bucket, POINTER, 0).summary("loss") == (2.0, 20, losses)
    for number in (0, 1):
        assert coordinator.namespace.round(f"{coordinator.name}-{number}") is None
