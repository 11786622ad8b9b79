"""Turn metrics, logs and timestamps into figures. No I/O."""

from __future__ import annotations

import json
import re
import statistics
from collections import Counter
from dataclasses import dataclass
from itertools import combinations
from typing import TYPE_CHECKING

from prometheus_client.parser import text_string_to_metric_families

if TYPE_CHECKING:
    from collections.abc import Mapping

_MIB = 1 << 20
_WARNING_LENGTH = 200

USAGE_FILES = (
    "/proc/uptime",
    "/proc/1/status",
    "/sys/fs/cgroup/cpu.stat",
    "/sys/fs/cgroup/memory.current",
    "/sys/fs/cgroup/memory.stat",
    "/sys/fs/cgroup/cpuacct/cpuacct.usage",
    "/sys/fs/cgroup/memory/memory.usage_in_bytes",
    "/sys/fs/cgroup/memory/memory.stat",
)
"""A container has either those of cgroup v2 or those of v1."""


@dataclass(frozen=True)
class Usage:
    """A container's resource usage, at ``uptime`` on its node's clock."""

    uptime: float
    cpu_seconds: float
    working_set_mib: float
    peak_mib: float
    threads: int


def parse_usage(text: str) -> Usage:
    """Parse the lines of ``USAGE_FILES``, each prefixed with its path and a colon."""

    def number(label: str) -> float:
        found = re.search(rf"{re.escape(label)}\s*([\d.]+)", text)
        if found is None:
            raise ValueError(f"the operator's container does not report {label}")
        return float(found[1])

    if "memory.current:" in text:
        cpu_seconds = number("cpu.stat:usage_usec") / 1e6
        charged = number("memory.current:")
    else:
        cpu_seconds = number("cpuacct.usage:") / 1e9
        charged = number("memory.usage_in_bytes:")
    return Usage(
        uptime=number("uptime:"),
        cpu_seconds=cpu_seconds,
        working_set_mib=(charged - number("memory.stat:inactive_file")) / _MIB,
        peak_mib=number("VmHWM:") / 1024,
        threads=int(number("Threads:")),
    )


def counts(exposition: str, metric: str, *labels: str) -> Counter[str]:
    """Sum a Prometheus counter by the values of ``labels``, joined with spaces."""
    # The API server exposes megabytes, which would take seconds to parse.
    lines = [line for line in exposition.splitlines() if line.startswith(metric + "{")]
    totals: Counter[str] = Counter()
    for family in text_string_to_metric_families("\n".join(lines)):
        for sample in family.samples:
            key = " ".join(sample.labels[label] for label in labels)
            totals[key] += round(sample.value)
    return totals


def warnings_in(log: str) -> Counter[str]:
    """Count the warnings and errors of a JSON log, grouping those that differ only in numbers."""
    found: Counter[str] = Counter()
    for line in log.splitlines():
        try:
            entry = json.loads(line)
        except ValueError:  # the interpreter's own output, such as a traceback
            entry = {"severity": "error", "message": line}
        if entry["severity"] not in ("debug", "info"):
            message = re.sub(r"[0-9a-f]*\d[0-9a-f]*", "N", entry["message"])
            found[message[:_WARNING_LENGTH]] += 1
    return found


def completion(delivered: Mapping[str, float], finished: Mapping[str, float]) -> dict[str, float]:
    """Summarize when the series had their models. Figures that need a missing model are omitted."""
    start = min(delivered.values())
    in_delivery_order = sorted(delivered, key=delivered.__getitem__)
    seconds = [finished.get(name, float("inf")) - start for name in in_delivery_order]
    figures = {
        "delivery_seconds": max(delivered.values()) - start,
        "first_seconds": min(seconds),
        "median_seconds": statistics.median(seconds),
        "last_seconds": max(seconds),
    }
    if len(seconds) > 1 and len(finished) == len(delivered):
        kept = [earlier <= later for earlier, later in combinations(seconds, 2)]
        figures["pairs_in_order"] = statistics.fmean(kept)
    return {name: round(value, 3) for name, value in figures.items() if value != float("inf")}
