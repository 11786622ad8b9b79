"""Parse the command line of the chaos run."""

import argparse

from support.e2e.private_cluster import add_cluster_option

DESCRIPTION = (
    "Run a FedAdam series with invited sites on a new three-node kind cluster. At random, processes "
    "are killed or paused, nodes frozen or drained, the network cut, the store filled, the series "
    "restored and its keys rotated. The exit status is 0 if all checks pass, 1 if one fails, and 2 "
    "if the run cannot start."
)


def number(kind, low, high):
    """Return an argument type that accepts values of ``kind`` from ``low`` to ``high``."""

    def parse(text):
        value = kind(text)
        if not low <= value <= high:
            raise argparse.ArgumentTypeError(f"must be from {low} to {high}, not {text}")
        return value

    parse.__name__ = kind.__name__  # argparse names the type in its errors
    return parse


def parse_options(arguments=None):
    parser = argparse.ArgumentParser(prog="tests/chaos/run.py", description=DESCRIPTION)
    add = parser.add_argument
    add_cluster_option(parser)
    add(
        "--rounds",
        type=number(int, 2, 10_000),
        default=30,
        help="Number of rounds (default: 30).",
    )
    add("--seed", type=int, default=1, help="Seed of the fault schedule (default: 1).")
    add(
        "--faults-per-round",
        type=number(float, 0, 10),
        default=4,
        help="Average number of faults per round (default: 4).",
    )
    add("--secure", action="store_true", help="Use secure aggregation.")
    add(
        "--skip-sweep",
        action="store_true",
        help="Count the shard records that abandoned reducers wrote late, instead of waiting up to "
        "28 minutes for the operator to sweep them.",
    )
    add(
        "--publish",
        action="store_true",
        help="If all checks pass, add the result to docs/benchmarks/reliability.md.",
    )
    return parser.parse_args(arguments)


def repeating_arguments(options):
    """Return the arguments that repeat a run, without those that only concern this machine."""
    arguments = (
        f"--rounds {options.rounds} --seed {options.seed} "
        f"--faults-per-round {options.faults_per_round:g}"
    )
    if options.secure:
        arguments += " --secure"
    return f"{arguments} --skip-sweep" if options.skip_sweep else arguments
