"""The suite that judges whom ``report`` names."""

from harness.results import read_json


def test_suite_scores_healthy_and_faulty_series(launch, tmp_path):
    output = tmp_path / "verdicts.json"
    status, printed = launch("verdicts", "--series", "6", "--output", str(output))
    assert status == 0, printed
    [run] = read_json(output)
    counts = run["results"]["ours"]
    assert (counts["faulty"], counts["healthy"]) == (3, 3)
    assert counts["right"] >= counts["right_if_tripled"] == counts["tripled"]
    assert f"| {counts['right']} of 3 |" in printed
