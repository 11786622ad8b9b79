"""``gradsharding doctor``: check a store for compatibility."""

from typing import Annotated

import typer

from gradsharding.cli.exits import DONE, STORE
from gradsharding.cli.lifecycle import handle_interrupts
from gradsharding.cli.options import AddressingStyle, Endpoint, Json, Profile, Region
from gradsharding.cli.ui.terminal import print_error, print_json, print_message
from gradsharding.cli.wiring import Wiring

EPILOG = """[bold]Examples[/bold]

  gradsharding doctor https://minio.example:9000 --bucket federation

  gradsharding doctor round.yaml

  gradsharding doctor series.yaml --json | jq '.facts[] | select(.result != "Holds")'

The checks write objects to a temporary folder and delete them afterwards. The folder is under \
gradsharding-doctor/, or next to a round's output. A versioned bucket keeps the deleted versions. The credentials \
need the same permissions as for a round.

For a series, they also try the address that sites use, with one upload as large as a site's largest request.

[bold]Exit status[/bold]  0 rounds can run on this store · 2 invalid resource or usage · 4 a required check failed, \
or the store is unreachable or denies access"""


def doctor(
    context: typer.Context,
    target: Annotated[
        str,
        typer.Argument(
            metavar="ENDPOINT | ROUND.yaml | SERIES.yaml",
            help="A store URL, such as https://host:9000, or the file of a round or series.",
        ),
    ],
    bucket: Annotated[
        str | None,
        typer.Option(
            metavar="NAME", help="Bucket to run the checks in. Required with a store URL."
        ),
    ] = None,
    endpoint: Endpoint = None,
    region: Region = None,
    addressing_style: AddressingStyle = None,
    profile: Profile = None,
    as_json: Json = False,
) -> int:
    """Check an S3 store for compatibility and suggest fixes."""
    wiring: Wiring = context.obj
    with (
        handle_interrupts(),
        wiring.runtime(profile, endpoint, region, addressing_style) as runtime,
    ):
        from gradsharding._tools.setup.checks import execute_checks
        from gradsharding.cli.ui.findings import findings_json, show, summary_line

        on_finding = (lambda _finding: None) if as_json else show
        checked, findings = execute_checks(target, runtime, bucket, on_finding)
        if as_json:
            print_json(findings_json(checked, findings))
        if any(finding.prevents for finding in findings):
            print_error("error", summary_line(findings))
            return STORE
        print_message(summary_line(findings))
        return DONE
