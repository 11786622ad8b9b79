"""``gradsharding report``: summarize a finished round."""

from pathlib import Path
from typing import Annotated

import typer

from gradsharding.cli.lifecycle import handle_interrupts
from gradsharding.cli.options import Endpoint, Json, OutputKey, Profile, RoundFile
from gradsharding.cli.wiring import Wiring

EPILOG = """[bold]Examples[/bold]

  gradsharding report round.yaml --html report.html

  gradsharding report round.yaml --json

The HTML report is a single file without scripts or external resources. It lists the participants' \
object keys, so share it only with people who may see those."""


def report(
    context: typer.Context,
    round_file: RoundFile,
    html: Annotated[
        Path | None,
        typer.Option(
            "--html",
            metavar="FILE",
            help="Write an HTML report with a timeline of all invocations.",
        ),
    ] = None,
    output_key: OutputKey = None,
    as_json: Json = False,
    profile: Profile = None,
    endpoint: Endpoint = None,
) -> int:
    """Show the outcome, participants and reducer invocations of a succeeded or failed round."""
    wiring: Wiring = context.obj
    with handle_interrupts(), wiring.runtime(profile, endpoint) as runtime:
        from gradsharding.cli.exits import DONE
        from gradsharding.cli.ui.report_page import page
        from gradsharding.cli.ui.summary import warning_rows
        from gradsharding.cli.ui.terminal import format_bytes, print_json, print_table
        from gradsharding.errors import RoundFailed
        from gradsharding.reason import Reason
        from gradsharding.rounds.results import ended_document
        from gradsharding.sdk.resources import read_round

        spec = runtime.with_output_key(read_round(round_file), output_key)
        _, output = runtime.buckets(spec)
        where = f"{spec.output.bucket}/{spec.output.key}"
        with runtime.cluster_hint(spec):
            document = ended_document(output, spec.output.key)
        if document is None:
            raise RoundFailed(
                Reason.NO_MANIFEST,
                f"{where} has no manifest and no failed round is recorded for it. Run the round first.",
            )
        if html is not None:
            try:
                html.write_text(page(document, where), encoding="utf-8")
            except OSError as error:
                raise typer.BadParameter(
                    f"--html {html} cannot be written: {error.strerror}"
                ) from None
        if as_json:
            print_json(dict(document))
            return DONE
        attempts = document.get("attempts") or []
        rows = [
            ("outcome", f"{document['outcome']} {document.get('reason', '')}".strip()),
            ("message", str(document.get("message") or "")),
            ("participants", f"{len(document.get('participants') or ())} updates"),
            ("not chosen", f"{len(unchosen)} updates" if (unchosen := document.get("unchosen")) else ""),
            ("left out", f"{len(document.get('excluded') or ())} excluded, {len(document.get('rejected') or ())} rejected"),
            ("invocations", str(len(attempts))),
            ("read", format_bytes(sum(attempt["bytes_read"] for attempt in attempts))),
            ("HTML report", str(html or "use --html FILE to write one")),
            *warning_rows(document),
        ]  # fmt: skip
        print_table([(name, value) for name, value in rows if value])
        return DONE
