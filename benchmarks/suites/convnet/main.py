"""Measure the accuracy of a pretrained MobileNetV3 on Fashion-MNIST under each compression.

    python -m benchmarks compressed_convnet
    python -m benchmarks compressed_convnet --rounds 2 --seeds 1 --output short.json

Each run is a trial with a real store and reducers. The runs of a seed share their split and batches.
Each finished run is saved, and the same command continues with the others. It needs `make torch`.
"""

from __future__ import annotations

from itertools import product
from pathlib import Path
from typing import TYPE_CHECKING

from harness.arguments import parser_for, positive
from harness.results import DIRECTORY, write_json
from suites.compression.main import VARIANTS
from suites.compression.series import UNCOMPRESSED
from suites.micro.recording import add_output_option, record, save
from suites.options.main import provide_imports, resume

if TYPE_CHECKING:
    from argparse import Namespace

NAME = "compressed_convnet"
ROUNDS = 8
SEEDS = 3


def main() -> int:
    """Measure the missing runs, and publish those of the default workload."""
    options = _parse_arguments()
    provide_imports(NAME)
    from suites.convnet.trial import SETTINGS, Workload

    file = options.output or DIRECTORY / "begun" / f"{NAME}.json"
    table = resume(file, record({}, rounds=options.rounds, seeds=options.seeds, **SETTINGS))
    workload = Workload(options.data, options.rounds)
    for seed, variant in product(range(options.seeds), VARIANTS):
        runs = table["results"].setdefault(variant, [])
        if seed == len(runs):
            compression = None if variant == UNCOMPRESSED else variant
            runs.append(workload.measure(compression, seed))
            write_json(file, [table])
        print(f"{variant}, seed {seed}: {runs[seed]['accuracy']:.1%}", flush=True)
    is_default = (options.rounds, options.seeds) == (ROUNDS, SEEDS)
    save(NAME, table, options.output, is_default)
    return 0


def _parse_arguments() -> Namespace:
    parser = parser_for(__doc__)
    parser.add_argument("--rounds", type=positive, default=ROUNDS, help=f"default: {ROUNDS}")
    parser.add_argument("--seeds", type=positive, default=SEEDS, help=f"default: {SEEDS}")
    parser.add_argument(
        "--data", type=Path, metavar="FOLDER", help="Fashion-MNIST's files (default: Debian's)"
    )
    add_output_option(parser)
    return parser.parse_args()
