"""The sections on what was measured side by side, one for each experiment with each workload."""

from __future__ import annotations

import statistics
from dataclasses import replace
from typing import TYPE_CHECKING

from benchmarks_equals import alike as alike_section
from benchmarks_equals import section as equals_section
from benchmarks_pictures import bars
from benchmarks_sweep import apart, sweep
from benchmarks_tables import by_system, file_name, picture, repeats, spread, table
from bills import billed_mib, dollars, gb_seconds, ratios, requests
from experiments import ALIKE, APART, CEILING, COST, GROWTH, SPEED, Trial
from lambda_estimate import expected
from lambda_scene import OnLambda
from ours import Ours
from paper_estimate import workloads
from systems import Tree

from gradsharding.platforms.aws_lambda.prices import PRICES

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence
    from pathlib import Path

    Group = Mapping[str, Sequence[Trial]]

CHEAPER_THAN_TREE = {"VGG-16": 8.0, "ResNet-18": 1.0}
"""The goals against the published tree, by model."""

SERVERS = ("server", "flower", "nvflare")


def sections(trials: Sequence[Trial], pictures: Path) -> Iterator[str]:
    """One for each experiment with each workload."""
    for name, section in (
        (SPEED, _speed),
        (CEILING, _ceilings),
        (COST, _cost),
        (GROWTH, sweep),
        (APART, lambda work, rows, _pictures: apart(work, rows)),
        (ALIKE, lambda work, rows, _pictures: alike_section(work, rows)),
    ):
        for work in dict.fromkeys(t.work for t in trials if t.experiment == name):
            rows = [t for t in trials if (t.experiment, t.work) == (name, work)]
            yield section(work, rows, pictures)
    for work in dict.fromkeys(t.work for t in trials if t.experiment == GROWTH):
        limited = [t for t in trials if t.experiment in (COST, GROWTH) and t.work == work]
        if equals := equals_section(work, limited):
            yield equals


def _finished(rows: Sequence[Trial]) -> tuple[dict[str, list[Trial]], str]:
    """The trials of systems that always finished, and a sentence on the others: what a round took
    until a function was killed is no figure."""
    groups = by_system(rows)
    died = [name for name, found in groups.items() if any(t.oom for t in found)]
    names = ", ".join(died)
    said = f" Killed for its memory, and not in the table: **{names}**." if died else ""
    return {name: found for name, found in groups.items() if name not in died}, said


def _ours(groups: Group) -> Sequence[Trial]:
    """None of them while ours is yet to be run."""
    return next((rows for system, rows in groups.items() if system.startswith("ours")), ())


def _beside(of: Sequence[Trial], ours: Sequence[Trial], value: Callable[[Trial], float]) -> str:
    """The ratio, where there is something to compare with."""
    return f"{ratios(of, ours, value):.2f}" if ours else "-"


def _mb(size: float) -> str:
    return f"{size / 1e6:,.0f}"


def _speed(work: str, rows: Sequence[Trial], pictures: Path) -> str:
    groups, died = _finished(rows)
    if any(t.oom and t.system in SERVERS for t in rows):
        died += (
            f" {rows[0].memory_mib:,} MiB are the most that Lambda gives, and no limit of a server."
        )
    ours = _ours(groups)
    file = f"speed-{file_name(work)}.png"
    bars(
        pictures / file,
        {name: statistics.median(t.seconds for t in found) for name, found in groups.items()},
        "seconds of a round, without limits",
    )
    body = [
        [
            f"**{name}**" if found is ours else name,
            spread(t.seconds for t in found),
            _beside(found, ours, lambda t: t.seconds),
            _of_the_store(found),
            str(found[0].calls),
            _mb(max(t.peak_at_once for t in found)),
            _mb(max(t.largest_peak for t in found)),
            _counts(found),
            f"{_mb(found[0].bytes_out)} / {_mb(found[0].bytes_in)}",
            f"{max(t.error for t in found):.1e}",
        ]
        for name, found in groups.items()
    ]
    head = [
        "system", "seconds: median (least … most)", "÷ ours", "CPU s of the store", "calls",
        "MB of all processes at once", "MB of the largest",
        "GETs / PUTs", "MB read / written", "largest error",
    ]  # fmt: skip
    return (
        f"## Speed without limits: {work}\n\n"
        f"{repeats(groups)}, functions of {rows[0].memory_mib:,} MiB. The error is the largest absolute difference of any "
        f"element from the weighted mean in float64.{died}\n\n{table(head, body)}\n\n{picture(file, 'Seconds of a round')}"
    )


def _of_the_store(found: Sequence[Trial]) -> str:
    """Its processor seconds in a round; empty where nobody looked."""
    seconds = [t.store_cpu_seconds for t in found if t.store_cpu_seconds is not None]
    return f"{statistics.median(seconds):.1f}" if seconds else ""


def _ceilings(work: str, rows: Sequence[Trial], pictures: Path) -> str:
    groups = by_system(rows)
    least = {
        name: min((t.memory_mib for t in found if not t.oom), default=0)
        for name, found in groups.items()
    }
    file = f"ceiling-{file_name(work)}.png"
    shown = {name if cap else f"{name}: none finished": cap for name, cap in least.items()}
    bars(pictures / file, shown, "smallest memory cap that finished, in MiB", log=True)
    body = [
        [
            name,
            f"{least[name]:,}" if least[name] else "none",
            *_at_cap(found, least[name]),
            ", ".join(f"{t.memory_mib:,}" for t in sorted(found, key=lambda t: t.memory_mib) if t.oom)
            or "none tried",
        ]
        for name, found in groups.items()
    ]  # fmt: skip
    head = [
        "system", "the smallest cap that finished, MiB", "seconds there", "MB of the largest there",
        "killed for its memory under",
    ]  # fmt: skip
    return (
        f"## Memory that a function needs: {work}\n\nOne trial for each cap; a "
        "function that dies is killed by the kernel. A process's peak counts what it shares with others, a cap counts that once: the "
        "memory of *lifl shared*, and of all of them the code of libraries that another process has loaded. So a cap may lie a little "
        "below a peak. A cap can be found while the machine does other work, so the seconds here compare no systems."
        f"\n\n{table(head, body)}\n\n{picture(file, 'The smallest cap')}"
    )


def _at_cap(found: Sequence[Trial], memory_mib: int) -> tuple[str, str]:
    """Seconds and the largest function of the round that finished under a cap, without limits."""
    there = [t for t in found if t.memory_mib == memory_mib]
    return (f"{there[0].seconds:.1f}", _mb(there[0].largest_peak)) if there else ("", "")


def _cost(work: str, rows: Sequence[Trial], pictures: Path) -> str:
    groups, died = _finished(rows)
    ours = _ours(groups)
    file = f"cost-{file_name(work)}.png"
    bars(
        pictures / file,
        {name: 1000 * statistics.median(map(dollars, found)) for name, found in groups.items()},
        "$ for 1,000 rounds on Lambda",
    )
    body = [
        [
            f"**{name}**" if found is ours else name,
            f"{found[0].memory_mib:,} / {max(map(billed_mib, found)):,}",
            str(len(found)),
            spread(t.seconds for t in found),
            spread(map(gb_seconds, found)),
            _counts(found),
            f"{1000 * statistics.median(map(dollars, found)):.3g}",
            f"{1000 * statistics.median(map(requests, found)):.3g}",
            _beside(found, ours, dollars),
            _fewest(work, name, found, ours),
            f"{max(t.error for t in found):.1e}",
        ]
        for name, found in groups.items()
    ]
    head = [
        "system", "MiB, run / billed", "repeats", "seconds: median (least … most)", "GB-seconds", "GETs / PUTs", "$ per 1,000 rounds",
        "of it S3 requests", "÷ ours", "the same with the fewest requests", "largest error",
    ]  # fmt: skip
    text = (
        f"## Cost on Lambda: {work}\n\nWith Lambda's limits, every system at the smallest cap under which it "
        "finished in the same run, and billed for the memory that its functions held: "
        "caps come in steps here, and not on Lambda. Prices of "
        f"{PRICES.date}, without the clients' own requests.{_unbilled(groups)}{died} The full and streamed "
        "trees use our reader, and pay for its requests; a tree of its own could do with one GET for each source and one PUT for each "
        f"call, which the last column but one counts.\n\n{table(head, body)}"
    )
    if ours and (planned := _planned(work, ours)):
        text += f"\n\n{planned}"
    tree, goal = groups.get("tree published"), CHEAPER_THAN_TREE.get(work.partition(",")[0])
    if tree and ours and goal:
        ratio = ratios(tree, ours, dollars)
        verdict = "PASS" if ratio >= goal else "**FAIL**"
        text += (
            f"\n\nGoal: the published tree costs at least {goal:g} times what ours does. Measured {ratio:.2f} times: {verdict}."
        )  # fmt: skip
        if ratio < goal:
            text += f" {_bound(tree, ours, goal)}"
        text += "".join(
            _of_another_cut(name, found, tree)
            for name, found in groups.items()
            if found is not ours
        )
    return f"{text}\n\n{picture(file, 'Dollars for a thousand rounds')}"


def _of_another_cut(name: str, found: Sequence[Trial], tree: Sequence[Trial]) -> str:
    """The same comparison for ours with another number of functions; empty for other systems."""
    if not name.startswith("ours"):
        return ""
    seconds = (statistics.median(t.seconds for t in rows) for rows in (found, tree))
    mine, theirs = (f"{one:.1f} s" for one in seconds)
    return f" Of **{name}**, which takes {mine} where the tree takes {theirs}, it costs {ratios(tree, found, dollars):.2f} times as much."


def _counts(found: Sequence[Trial]) -> str:
    """GETs and PUTs of a round. The first of a process has some PUTs more, which try the store."""
    gets, puts = (
        statistics.median_low(getattr(t, name) for t in found) for name in ("gets", "puts")
    )
    return f"{gets} / {puts}"


def _fewest(work: str, system: str, found: Sequence[Trial], ours: Sequence[Trial]) -> str:
    """What a tree with our reader would cost, had each call read each of its sources with one GET, and
    written with one PUT, over what ours costs; empty for others, and for a workload that nobody measures."""
    there, (kind, _, variant) = workloads().get(work), system.partition(" ")
    if there is None or not ours or variant not in ("full", "streamed"):
        return ""
    sources = sum(
        len(call.sources) for level in Tree(kind, variant).levels(there, "") for call in level
    )
    cost = statistics.median(dollars(replace(t, gets=sources, puts=t.calls)) for t in found)
    return f"{cost / statistics.median(map(dollars, ours)):.2f}"


def _planned(work: str, ours: Sequence[Trial]) -> str:
    """What the planner expects of the same rounds; empty for a workload that nobody measures."""
    there = workloads().get(work)
    if there is None:
        return ""
    system = OnLambda(Ours(int(ours[0].system.rpartition("=")[2])))
    plan = expected(system, there, ours[0].memory_mib, "x86_64")
    return (
        f"`gradsharding plan` expects {plan.seconds:.1f} s and {plan.gb_seconds:.1f} GB-seconds of ours, by "
        "[its assumptions](cost.md#what-is-assumed) on the processors of AWS. Here functions share two with the store and the "
        "limiter. Neither was measured on AWS."
    )


def _bound(tree: Sequence[Trial], ours: Sequence[Trial], goal: float) -> str:
    """Why ours is not as much cheaper as it should be."""
    share = statistics.median(requests(t) / dollars(t) for t in ours)
    time = ratios(tree, ours, gb_seconds)
    said = (
        f"Requests are {share:.0%} of what ours costs: each part of the output is a PUT, and a round that survives crashes has "
        f"some more. In GB-seconds alone the tree takes {time:.1f} times as much"
    )
    if time >= goal:
        return f"{said}, so that requests are the bound."
    return f"{said}: even if requests were free the goal would be missed, by the functions' time."


def _unbilled(groups: Group) -> str:
    """Why two are not there, where the tree's of the same kind are."""
    if "tree full" not in groups or "lifl full" in groups:
        return ""
    calls = {found[0].calls for name, found in groups.items() if name.endswith(" published")}
    why = "make the tree's calls" if len(calls) == 1 else "are the tree's with a level more"
    return f" Of LIFL only the published variant was run: the two kinder ones {why}."
