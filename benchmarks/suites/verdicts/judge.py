"""Read series' values as JSON from standard input, and print the members that ``report`` names.

This is a script, so that the interpreter of another revision can run it.
"""

import json
import sys
from typing import Any

from gradsharding.sdk import Outlier, RoundSummary, SiteMetric

# Revisions keep these internal modules in different places.
outliers = sys.modules[Outlier.__module__]
site_metric = sys.modules[SiteMetric.__module__].site_metric

MODES = {"loss": "Min", "accuracy": "Max"}


def _find(rounds: list[RoundSummary]) -> tuple[Outlier, ...]:
    if find_in_history := getattr(outliers, "find_outliers", None):  # 0.11.0
        return tuple(find_in_history(rounds))
    search = outliers.OutlierSearch()
    for summary in rounds:
        search.add(summary)
    return search.outliers(rounds)


def named(values: list[dict[str, dict[str, float]]]) -> list[dict[str, Any]]:
    """Return the entries of the row ``differing`` after the last round, in order."""
    rounds = []
    for number, metrics in enumerate(values, 1):
        sites = {name: site_metric(own, 0.0, MODES[name]) for name, own in metrics.items()}
        rounds.append(RoundSummary(number, "Succeeded", "", sites=sites))
    return [
        {
            "site": found.member,
            "round": found.first_round,
            "has_worsened": getattr(found, "has_worsened", False),
        }
        for found in _find(rounds)
        if found.is_current
    ]


if __name__ == "__main__":
    json.dump(list(map(named, json.load(sys.stdin))), sys.stdout)
