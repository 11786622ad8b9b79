"""Client metrics, from the header of an update to the results of a round."""

import json
import sys
from dataclasses import replace

import numpy as np
import pytest
import safetensors.numpy
from support.round_kit import OUTPUT, PREFIX, SMALL, make_round, run, spec, tensors

from gradsharding._coordinator.planning.inputs.metrics import mean_metrics, with_bounded_metrics
from gradsharding._coordinator.planning.inputs.participant import Participant
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._coordinator.rounds.collection.propose import propose
from gradsharding._coordinator.rounds.state.step import Calls, RoundPhase
from gradsharding._tools.session.results import round_result
from gradsharding.cli.ui.summary import summary
from gradsharding.formats.metadata.metrics import METRICS
from gradsharding.kube.rounds.status import RoundObservation, project

NOISE = {
    "updates_content": "Deltas",
    "aggregation_weighting": "Uniform",
    "aggregation_clipping": {"maxNorm": 1.0},
    "aggregation_noise": {"multiplier": 1.0, "secretName": "noise"},
}


def put(bucket, name, metrics, examples=1, values=None):
    text = metrics if isinstance(metrics, str) else json.dumps(metrics)
    metadata = {"num_examples": str(examples), METRICS: text}
    bucket.put(
        f"{PREFIX}{name}.safetensors", safetensors.numpy.save(values or tensors(0), metadata)
    )


def planned(bucket, wanted, tuning=SMALL):
    return propose(wanted, "uid", Collector.of(bucket, wanted).collect(), tuning)


def participant(metrics, weight=1):
    return Participant("key", "etag", None, weight, (), metrics=tuple(sorted(metrics.items())))


def test_results_report_weighted_means(bucket, platform):
    put(bucket, "a", {"loss": 1.0, "accuracy": 0.5}, examples=1)
    put(bucket, "b", {"loss": 3.0}, examples=3)
    put(bucket, "c", "not JSON", examples=5)
    finished = run(make_round(bucket, wait=False), platform)
    assert len(finished.document["participants"]) == 3
    assert finished.document["metrics"] == {
        "accuracy": {"mean": 0.5, "count": 1, "weight": 1},
        "loss": {"mean": 2.5, "count": 2, "weight": 4},
    }
    result = round_result(spec(), finished, 0.0)
    seen = RoundObservation(RoundPhase.ENDING, finished=finished)
    status = project({}, seen, {"output": {"bucket": "b", "key": "k"}}, 1, 1e9)
    means = {"accuracy": 0.5, "loss": 2.5}
    assert result.metrics == result.to_dict()["metrics"] == status["metrics"] == means
    rows = list(summary(result.to_dict(), finished.document, 128))
    assert ("", "loss: 2.5 (2 clients, 44% of the weight)") in rows


def test_complete_metric_is_shown_without_a_share(bucket, platform):
    for name in "ab":
        put(bucket, name, {"loss": 2.5})
    finished = run(make_round(bucket, wait=False), platform)
    result = round_result(spec(), finished, 0.0)
    assert ("", "loss: 2.5 (2 clients)") in summary(result.to_dict(), finished.document, 128)


def test_coverage_counts_the_weight_before_its_cap():
    capped = replace(participant({"x": 1.0}, 10), own_weight=990)
    means = mean_metrics([capped, participant({"x": 3.0}, 10)])
    assert means == {"x": {"mean": 2.0, "count": 2, "weight": 1000}}


def test_unused_updates_do_not_count_after_restart(bucket, platform):
    poisoned = tensors(0)
    poisoned["layer.bias"][0] = np.nan
    put(bucket, "a", {"loss": 1.0})
    put(bucket, "b", {"loss": 100.0}, values=poisoned)
    put(bucket, "c", {"loss": 2.0})
    put(bucket, "surplus", {"loss": 1000.0})
    wanted = spec(updates_maxCount=3)
    assert make_round(bucket, spec=wanted).reconcile(Calls()).phase is RoundPhase.REDUCING
    document = run(make_round(bucket, spec=wanted), platform).document
    assert document["plan"]["revision"] == 2
    assert document["metrics"] == {"loss": {"mean": 1.5, "count": 2, "weight": 2}}


def test_metrics_do_not_reach_the_output(bucket, platform):
    for name in "ab":
        put(bucket, name, {"validation_loss": 1.0})
    assert run(make_round(bucket, wait=False), platform).succeeded
    assert b"validation_loss" not in bucket.get(OUTPUT)


def test_documents_omit_empty_metrics(bucket, platform):
    for name in "ab":
        put(bucket, name, {})
    assert b"metrics" not in planned(bucket, spec()).to_json()
    finished = run(make_round(bucket, wait=False), platform)
    assert "metrics" not in finished.document
    assert "metrics" not in round_result(spec(), finished, 0.0).to_dict()


@pytest.mark.parametrize(
    ("changes", "policy", "is_published"),
    [
        ({}, "Auto", True),
        ({}, "Never", False),
        (NOISE, None, False),
        (NOISE, "Auto", False),
        (NOISE, "Always", True),
    ],
)
def test_policy_decides_what_the_plan_stores(bucket, changes, policy, is_published):
    for name in "ab":
        put(bucket, name, {"loss": 0.1})
    wanted = spec(**changes, **({"updates_metrics": policy} if policy else {}))
    assert wanted.digest() == spec(**changes).digest()
    stored = Plan.from_json(planned(bucket, wanted).to_json())
    assert [p.metrics for p in stored.participants] == [(("loss", 0.1),) * is_published] * 2


def test_metrics_never_make_a_plan_too_large(bucket):
    for name in "ab":
        put(bucket, name, {"loss": 0.1})
    bare = planned(bucket, spec(updates_metrics="Never")).to_json()
    assert planned(bucket, spec(), replace(SMALL, max_plan_bytes=len(bare))).to_json() == bare


@pytest.mark.parametrize("value", [sys.float_info.max, -sys.float_info.max, 5e-324, 0.1])
def test_mean_of_equal_values_is_exact(value):
    clients = [participant({"x": value}, weight) for weight in (1, 3, 2**52)]
    assert mean_metrics(clients) == {"x": {"mean": value, "count": 3, "weight": 4 + 2**52}}


def test_one_client_cannot_displace_other_metrics():
    clients = [participant({f"{letter}{i}": 1.0 for i in range(16)}) for letter in "az"]
    assert with_bounded_metrics(clients) == tuple(clients)


def test_distinct_names_are_bounded():
    clients = [participant({f"{letter}{i}": 1.0 for i in range(16)}) for letter in "abcdef"]
    clients += [participant({"loss": 1.0}), participant({"loss": 3.0}), participant({"z": 1.0})]
    means = mean_metrics(with_bounded_metrics(clients))
    assert len(means) == 32
    assert (means["loss"]["mean"], means["z"]["mean"]) == (2.0, 1.0)
