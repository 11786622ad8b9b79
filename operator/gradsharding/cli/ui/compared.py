"""Render the table of ``plan --compare``."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from gradsharding.cli.ui.terminal import console, printable
from gradsharding.platforms.aws_lambda.prices import PRICES

if TYPE_CHECKING:
    from collections.abc import Mapping

_ASSUMPTIONS = (
    f"Estimates are for AWS Lambda on x86 in us-east-1, at prices of {PRICES.date} (functions on "
    "arm cost 20 % less). They include one upload and one download per client. See "
    "docs/benchmarks/cost.md for the assumptions."
)


def print_comparison(comparison: Mapping[str, Any]) -> None:
    """Print the table and the recommendation to stdout."""
    from rich.text import Text

    out = console(stderr=False)
    out.print(
        Text(f"\n{'MiB':>6}  {'shards':>6}  {'time':>9}  {'cost':>10}", "bold"), soft_wrap=True
    )
    for row in comparison["rows"]:
        line = f"{row['memory_mib']:>6}  {row['shards']:>6}  {row['seconds']:>7.1f} s  {'$' + format(row['usd'], '.6f'):>10}"
        marks = ", ".join(row["marks"])
        out.print(Text(f"{line}  {marks}".rstrip(), "bold" if marks else ""), soft_wrap=True)
    for row in comparison["misfits"]:
        out.print(
            Text(f"{row['memory_mib']:>6}  does not fit: {printable(row['message'])}"),
            soft_wrap=True,
        )
    egress = (
        f"Egress adds ${comparison['rows'][0]['usd_egress']:.6f} at any size if the clients are "
        f"outside AWS (${PRICES.egress} per GB)."
    )
    out.print(Text(f"\n{comparison['why']}\n{egress}\n{_ASSUMPTIONS}"), soft_wrap=True)
