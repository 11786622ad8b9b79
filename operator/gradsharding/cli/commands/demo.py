"""``gradsharding demo``: run federated learning on this machine."""

from pathlib import Path
from typing import Annotated

import typer

from gradsharding.cli.exits import DONE
from gradsharding.cli.lifecycle import handle_interrupts
from gradsharding.cli.options import Json

EPILOG = """[bold]Examples[/bold]

  gradsharding demo

  gradsharding demo --quick --output /tmp/demo

The demo starts its own S3 server in the output directory and removes it on exit, even after an error."""


def demo(
    quick: Annotated[
        bool, typer.Option("--quick", help="Run fewer and smaller rounds (under a minute).")
    ] = False,
    output: Annotated[
        Path,
        typer.Option(metavar="DIR", help="Directory for the plots and the temporary store."),
    ] = Path("demo-output"),
    rounds: Annotated[
        int | None,
        typer.Option(
            min=1, max=100, help="Number of training rounds. Default: 10, or 4 with --quick."
        ),
    ] = None,
    seed: Annotated[
        int,
        typer.Option(
            min=0,
            max=2**31,
            help="Random seed for the data split, initial weights and training order.",
        ),
    ] = 3,
    as_json: Json = False,
) -> int:
    """Train a digit classifier with federated learning on this machine and plot its accuracy.

    The demo has four parts: FedAvg with 128 MiB reducers, a comparison of methods when three of
    ten sites are malicious, a series whose sites use only presigned URLs, and a round in which
    each update exceeds the reducer's memory. Means are compared with NumPy bit for bit.
    """
    with handle_interrupts("stopped the demo's store and removed its files") as interrupts:
        from gradsharding._tools.demo.federation import Setting
        from gradsharding._tools.demo.large import LargeRound
        from gradsharding.cli.demo_show import Demo

        setting = Setting(rounds=rounds or (4 if quick else 10), seed=seed)
        workload = LargeRound(3, 256, seed) if quick else LargeRound(8, 512, seed)
        Demo(interrupts, as_json).run(setting, workload, output, attack_rounds=2 if quick else 8)
        return DONE
