"""``gradsharding run``: run a round or a series on local processes or AWS Lambda."""

from functools import partial
from typing import TYPE_CHECKING, Annotated, Literal

import typer

from gradsharding.api.platforms import LOCAL, on_command_line
from gradsharding.cli.exits import DONE, FAILED
from gradsharding.cli.lifecycle import handle_interrupts
from gradsharding.cli.options import CustomMethodFile, Endpoint, Json, OutputKey, Profile, RoundFile
from gradsharding.cli.systems import warn_if_uncapped
from gradsharding.cli.ui.terminal import print_error, print_json, print_message, print_table
from gradsharding.cli.wiring import Wiring

EPILOG = """[bold]Examples[/bold]

  gradsharding run round.yaml

  gradsharding run round.yaml --no-wait --json > result.json

  gradsharding run round.yaml --platform lambda

  gradsharding run series.yaml   [dim]# an AggregationSeries: docs/guides/federation.md[/dim]

  gradsharding run round.yaml --endpoint http://127.0.0.1:9000   [dim]# a port-forward[/dim]

After an interruption, run the same command to resume. For a round that has already ended, it prints the \
stored result unless an update was added or changed since.

A series rereads its file while it runs. Only edits of template.store, pointer and Secrets need a restart."""

_RESUME = "run the same command again to continue"

if TYPE_CHECKING:
    Label = str
else:  # the choices come from the platform declarations
    Label = Literal[tuple(declared.label for declared in on_command_line())]


def run(
    context: typer.Context,
    round_file: RoundFile,
    platform: Annotated[
        Label,
        typer.Option(
            help="Where reducers run, regardless of spec.function.platform: in local processes, "
            "or in the AWS Lambda function named by spec.function.lambda.",
        ),
    ] = "local",
    as_json: Json = False,
    no_wait: Annotated[
        bool,
        typer.Option(
            "--no-wait",
            help="Start with the existing updates, provided there are at least minCount.",
        ),
    ] = False,
    output_key: OutputKey = None,
    method: CustomMethodFile = None,
    profile: Profile = None,
    endpoint: Endpoint = None,
) -> int:
    """Run a round or a series: wait for updates, aggregate them, and write the output and its
    manifest.

    Each shard is aggregated by a local process that the kernel limits to spec.function.memoryMiB,
    or by one AWS Lambda invocation.
    """
    wiring: Wiring = context.obj
    with (
        handle_interrupts() as interrupts,
        wiring.runtime(profile, endpoint, method=method) as runtime,
    ):
        from gradsharding._tools.running.rounds import execute_round
        from gradsharding._tools.running.series import execute_series
        from gradsharding._tools.session.resources import read_resource
        from gradsharding._tools.session.series_file import SeriesFile
        from gradsharding.api.series import SeriesSpec
        from gradsharding.cli.running_series import series_callbacks, show_series
        from gradsharding.cli.ui.display import display
        from gradsharding.cli.ui.summary import summary

        resource = read_resource(round_file)
        if platform == LOCAL.label:
            warn_if_uncapped()
        if isinstance(resource, SeriesSpec):
            if no_wait or output_key is not None:
                raise typer.BadParameter(
                    "--no-wait and --output-key apply only to a single round, but this is a series"
                )
            file = SeriesFile(round_file, resource, print_message, partial(print_error, "warning"))
            outcome = execute_series(
                resource,
                runtime,
                platform,
                series_callbacks(),
                lambda work: interrupts.run(work, _RESUME),
                file=file,
                keeps_manifests=False,
            )
            show_series(file.series, outcome, as_json)
            return DONE if outcome.succeeded else FAILED
        spec = runtime.with_output_key(resource, output_key)
        result = execute_round(
            spec,
            runtime,
            platform,
            not no_wait,
            display(),
            lambda work: interrupts.run(work, _RESUME),
        )
    if as_json:
        print_json(result.to_dict())
    else:
        print_table(summary(result.to_dict(), result.manifest, spec.function.memory_mib))
    if not result.succeeded:
        print_error("error", f"{result.reason}: {result.message}")
    return DONE if result.succeeded else FAILED
