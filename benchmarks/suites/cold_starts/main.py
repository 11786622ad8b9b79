"""Measure the delay from a round's last upload until the next round opens, on Knative.

    python -m benchmarks cold_starts --endpoint URL --operator-image NAME:TAG --reducer-image NAME:TAG

Needs kubectl, Helm, an otherwise idle cluster with Knative, and MinIO, whose root user is in
AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. The default cluster is the one from `make kind`, not the
current context. The run creates and removes one namespace, Helm release and bucket. If the cluster
has no CRDs, the release installs them, and they stay.

Four sites upload 24 MB each to rounds of four shards. Each series has its own Knative Service.

Cases:
  first      the first round of a series
  warm       the round after it, whose pods still run
  idle       a round after Knative has scaled the function to zero
  straggler  the last update arrives only after the woken pods have gone
"""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from harness.arguments import parser_for, positive
from suites.cluster import add_cluster_options, installed
from suites.cold_starts.pods import PodLog
from suites.cold_starts.series import MODEL_BYTES, SHARDS, SITES, TimedSeries, Updates
from suites.many_series.phases import say
from suites.micro.recording import add_output_option, record, save

if TYPE_CHECKING:
    from argparse import ArgumentParser

    from suites.many_series.release import Release
    from suites.many_series.store import Store

DEFAULT = {"gap": 8, "repeats": 3}
_MEMORY_MIB = 256


def measure(release: Release, store: Store, pods: PodLog, gap: int, repeats: int) -> dict[str, Any]:
    """Time one round at a time. A series scales to zero while the others take their turns."""
    updates = Updates()

    def start(index: int) -> TimedSeries:
        series = TimedSeries(store, pods, updates, _MEMORY_MIB + index)
        release.create_series(series.prepare())
        return series

    def time_round(series: TimedSeries) -> dict[str, float]:
        series.deliver_all_but_one(gap)
        return series.close()

    cases: dict[str, list[dict[str, float]]] = {"warm": [], "idle": [], "first": []}
    straggling = start(0)
    straggling.deliver_all_but_one(gap=0)
    started = []
    for index in range(1, repeats + 1):
        say("a first and a warm round")
        started.append(start(index))
        cases["first"].append(time_round(started[-1]))
        cases["warm"].append(time_round(started[-1]))
    for series in started:
        say("a round from zero")
        series.wait_for_zero()
        cases["idle"].append(time_round(series))
    say("the straggler")
    straggling.wait_until_pods_are_gone()
    cases["straggler"] = [straggling.close()]
    return {
        "sites": len(SITES),
        "model_bytes": MODEL_BYTES,
        "shards": SHARDS,
        "load": round(os.getloadavg()[1], 1),
        "cases": cases,
    }


def main() -> None:
    """Install the operator, measure, clean up and save the result."""
    parser = _parser()
    options = parser.parse_args()
    workload = {option: getattr(options, option) for option in DEFAULT}
    with installed("cold-starts", parser, options) as (release, store):
        pods = PodLog(release.api, release.name)
        run = record(measure(release, store, pods, **workload), **workload)
        run["surroundings"] |= {
            "command": "python -m benchmarks cold_starts",  # the arguments name private hosts
            "kubernetes": release.kubernetes_version(),
        }
        save("cold_starts", run, options.output, workload == DEFAULT)


def _parser() -> ArgumentParser:
    parser = parser_for(__doc__)
    add = parser.add_argument
    default = "(default: %(default)s)"
    add_cluster_options(parser)
    add("--gap", type=positive, metavar="SECONDS", help=f"time between two uploads {default}")
    add("--repeats", type=positive, metavar="N", help=f"rounds per case {default}")
    add_output_option(parser)
    parser.set_defaults(**DEFAULT)
    return parser
