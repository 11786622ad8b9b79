"""``gradsharding plan``: preview a round without moving data or writing to the store."""

from typing import Annotated

import typer

from gradsharding.cli.lifecycle import handle_interrupts
from gradsharding.cli.options import Endpoint, Json, OutputKey, Profile, RoundFile
from gradsharding.cli.wiring import Wiring

EPILOG = """[bold]Examples[/bold]

  gradsharding plan round.yaml

  gradsharding plan round.yaml --json | jq .updates.rejected

  gradsharding plan round.yaml --compare

  gradsharding plan series.yaml --round 3

  gradsharding plan series.yaml --estimate

Reads the headers of updates, and writes nothing to the store. \
For a series, it also shows what stays in the store, the disk space and traffic of each site, and the cost of an hour of waiting. \
On Lambda, it recommends more memory or concurrency if the round would be much faster."""


def plan(
    context: typer.Context,
    round_file: RoundFile,
    as_json: Json = False,
    output_key: OutputKey = None,
    profile: Profile = None,
    endpoint: Endpoint = None,
    compare: Annotated[
        bool,
        typer.Option(
            "--compare",
            help="Estimate time and cost on AWS Lambda for other memory sizes and shard counts.",
        ),
    ] = False,
    number: Annotated[
        int | None,
        typer.Option(
            "--round", metavar="N", help="Round of a series to preview. Default: the current one."
        ),
    ] = None,
    estimate: Annotated[
        bool,
        typer.Option(
            "--estimate",
            help="Plan for all expected updates, even if none has arrived: one per member, or else minCount.",
        ),
    ] = False,
) -> int:
    """Preview a round's participants, shards and memory per function."""
    wiring: Wiring = context.obj
    with handle_interrupts(), wiring.runtime(profile, endpoint) as runtime:
        from gradsharding._tools.plans.plan import execute_plan
        from gradsharding._tools.plans.site_needs import UnplannedRound
        from gradsharding._tools.session.resources import read_resource
        from gradsharding._tools.session.round_choice import checked_resource
        from gradsharding.cli.exits import DONE
        from gradsharding.cli.ui.preview import print_comparison, rows, unplanned_rows
        from gradsharding.cli.ui.terminal import print_json, print_table

        resource = checked_resource(read_resource(round_file), runtime, number, output_key)
        try:
            document = execute_plan(resource, runtime, compare, number, estimate=estimate)
        except UnplannedRound as error:
            if not as_json:
                print_table(unplanned_rows(error))
            raise
    if as_json:
        print_json(document)
    else:
        print_table(rows(document))
        if "comparison" in document:
            print_comparison(document["comparison"])
    return DONE
