"""Rewrite every generated file. Run it with ``make generate``, and review the diff.

The fixtures in ``tests/compatibility`` are not among them: they record what a release did.
"""

import argparse
import subprocess
import sys
from pathlib import Path

import chart_readme
import cli_reference
import combinations_reference
import conditions_reference
import crd_methods
import crd_reference
import series_crd
import store_checks_reference

ROOT = Path(__file__).resolve().parent.parent
GENERATORS = (
    crd_methods,  # first, because the series' template copies the round's rules
    series_crd,  # before the references and snapshots, which describe the CRDs
    crd_reference,
    combinations_reference,
    conditions_reference,
    store_checks_reference,
    cli_reference,
    chart_readme,
)
SNAPSHOT_TESTS = ("tests/golden", "tests/integration/cli/test_errors.py")
COMMANDS = (
    ("-m", "benchmarks", "side_by_side", "--page"),
    ("-m", "pytest", "--quiet", "--update-golden", *SNAPSHOT_TESTS),
)


def main() -> None:
    """Run the generators, quickest first, and stop at the first that fails."""
    argparse.ArgumentParser(description=__doc__).parse_args()
    for generator in GENERATORS:
        generator.write()
    for arguments in COMMANDS:
        command = [sys.executable, *arguments]
        done = subprocess.run(command, cwd=ROOT, check=False)  # noqa: S603 - fixed arguments
        if done.returncode:
            sys.exit(f"`python {' '.join(arguments)}` failed: fix it, and run make generate again")


if __name__ == "__main__":
    main()
