"""Run a benchmark suite: ``python -m benchmarks NAME [OPTIONS]``. Without a name, list them."""

import importlib
import sys
from pathlib import Path

from benchmarks.catalog import SUITES

COMMAND = "python -m benchmarks"


def listing() -> str:
    """Describe each suite by its question, its duration and what it needs."""
    width = max(map(len, SUITES))
    lines = [f"usage: {COMMAND} NAME [OPTIONS]", ""]
    for name, suite in SUITES.items():
        lines.append(f"{name:{width}}  {suite.question}")
        lines.append(f"{'':{width}}    {suite.takes}")
    lines += ["", f"Durations are for two cores. `{COMMAND} NAME --help` shows a suite's options."]
    return "\n".join(lines)


def main(arguments: list[str]) -> int:
    """Run the suite that the first argument names, and return its exit status."""
    if not arguments or arguments[0] in ("-h", "--help"):
        print(listing())
        return 0
    name, *options = arguments
    if name not in SUITES:
        print(f"Unknown suite {name!r}. Choose from: {', '.join(SUITES)}.", file=sys.stderr)
        return 2
    # The suites import `harness` and its siblings as top-level packages.
    sys.path.append(str(Path(__file__).parent))
    # Usage messages and stored results take the command from here.
    sys.argv = [f"{COMMAND} {name}", *options]
    # Import only this suite, so that the others' libraries do not count toward its memory.
    suite = importlib.import_module(SUITES[name].module)
    try:
        return suite.main()
    except KeyboardInterrupt:
        print("Interrupted.", file=sys.stderr)
        return 130


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
