"""Measure one operator that runs hundreds of series.

    python -m benchmarks many_series --endpoint URL --operator-image NAME:TAG --reducer-image NAME:TAG

Needs kubectl, Helm, an otherwise idle cluster with Knative, and MinIO, whose root user is in
AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. The default cluster is the one from `make kind`, not the
current context. The run creates and removes one namespace, Helm release and bucket. If the cluster
has no CRDs, the release installs them, and they stay.

Phases:
  alone         the rounds of one series
  waiting       what the operator uses for --series waiting series
  beside        the rounds of one series beside them
  burst         all of them deliver at once
  kill          the same, and the operator is killed meanwhile
  waiting-most  `waiting` with --most series
  beside-most   `beside` with --most series

Each phase is saved when it ends. With the default workload, the run finally replaces the same phases
in benchmarks/results/micro/many_series.json, and renders docs/benchmarks/.
"""

from __future__ import annotations

import json
from functools import partial
from typing import TYPE_CHECKING, Any

from harness.arguments import parser_for, positive
from suites.cluster import add_cluster_options, installed
from suites.many_series.phases import PhaseFailed, Phases, say
from suites.many_series.release import CommandFailed, Release
from suites.micro.recording import add_output_option, record, save_parts

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace

    from suites.many_series.store import Store

_NAME = "many_series"
_PHASES = ("alone", "waiting", "beside", "burst", "kill", "waiting-most", "beside-most")
_WORKLOAD = {
    "series": (300, "number of series"),
    "most": (1000, "number of series in the last two phases"),
    "samples": (6, "timed rounds per phase"),
    "settle": (60, "seconds before waiting is measured"),
    "window": (40, "seconds for which waiting is measured"),
}


def main() -> int:
    """Install the operator, measure and clean up. Returns 1 if a phase failed."""
    parser = _parser()
    options = parser.parse_args()
    if options.most < options.series:
        parser.error(f"--most must be at least --series, not {options.most}")
    # No values are changed, because the suite measures the chart's defaults.
    installation = installed("many-series", parser, options, values={}, keep=options.keep)
    with installation as (release, store):
        return _measure(release, store, options)


def _measure(release: Release, store: Store, options: Namespace) -> int:
    phases = Phases(release, store, options.timeout)
    rounds = partial(phases.rounds, options.samples)
    waiting = partial(phases.waiting, options.settle, options.window)
    steps = {
        "alone": (0, rounds),
        "waiting": (options.series, waiting),
        "beside": (options.series, rounds),
        "burst": (options.series, partial(phases.burst, kills=False)),
        "kill": (options.series, partial(phases.burst, kills=True)),
        "waiting-most": (options.most, waiting),
        "beside-most": (options.most, rounds),
    }
    surroundings = {
        "command": f"python -m benchmarks {_NAME}",  # the arguments name private hosts
        "kubernetes": release.kubernetes_version(),
    }
    runs: list[dict[str, Any]] = []
    for part in sorted(set(options.only), key=_PHASES.index):
        count, measure = steps[part]
        say(f"phase {part}")
        try:
            phases.grow_to(count)
            results = measure()
        except (PhaseFailed, CommandFailed) as error:
            results = {"error": str(error), "restarts": release.restarts()}
        if results.get("exact", count) < count:
            results["error"] = f"only {results['exact']} series have the exact model"
        print(part, json.dumps(results), flush=True)
        run = record(results, part=part, series=count)
        run["surroundings"] |= surroundings
        runs.append(run)
        save_parts(_NAME, runs, options.output, is_default=False)
        if "error" in results:
            break  # the next phase would measure this one's backlog
    is_default = all(getattr(options, name) == default for name, (default, _) in _WORKLOAD.items())
    if is_default and options.output is None:
        save_parts(_NAME, runs, None, is_default=True)
    return int("error" in runs[-1]["results"])


def _parser() -> ArgumentParser:
    parser = parser_for(__doc__)
    add_cluster_options(parser)
    parser.add_argument(
        "--only", nargs="+", choices=_PHASES, default=_PHASES, metavar="PHASE", help="phases to run"
    )
    for name, (default, meaning) in _WORKLOAD.items():
        parser.add_argument(
            f"--{name}", type=positive, default=default, help=f"{meaning} (default: {default})"
        )
    parser.add_argument(
        "--timeout",
        type=positive,
        default=600,
        help="seconds to wait for the operator before a phase fails (default: %(default)s)",
    )
    parser.add_argument(
        "--keep", action="store_true", help="leave the namespace, the release and the bucket"
    )
    add_output_option(parser)
    return parser
