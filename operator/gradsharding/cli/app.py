"""Register the commands and convert errors to messages and exit statuses."""

import logging
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from functools import cache
from typing import Annotated

import typer

from gradsharding import __version__
from gradsharding.cli import exits
from gradsharding.cli.commands import (
    average,
    demo,
    init,
    invite,
    plan,
    privacy,
    report,
    roster,
    run,
    simulate,
    upload_urls,
    verify,
    watch,
)
from gradsharding.cli.commands.client import download, join, keygen, upload
from gradsharding.cli.commands.infrastructure import aws_lambda, doctor, operator, store
from gradsharding.cli.systems import unavailable_on
from gradsharding.cli.ui import terminal
from gradsharding.cli.ui.commands import Commands
from gradsharding.cli.ui.outages import showing_outages
from gradsharding.cli.wiring import Wiring
from gradsharding.errors import GradsShardingError
from gradsharding.errors.reason import Reason
from gradsharding_reducer import kernels

app = Commands(
    name="gradsharding",
    add_completion=False,
    pretty_exceptions_enable=False,
    rich_markup_mode="rich",
    context_settings={"help_option_names": ["-h", "--help"]},
)
# The header parser of rounds calls select on a pipe, and reducers and the operator use POSIX signals.
_needs_posix = unavailable_on("win32")

_TRY = "Try it on this machine"
_COORDINATE = "Coordinate a federation"
_SITE = "Take part as a site"
_INSPECT = "Plan and inspect rounds"
_SET_UP = "Set up a store or platform"

# The help lists the commands in this order. They import their dependencies lazily to keep it fast.
app.command(epilog=demo.EPILOG, rich_help_panel=_TRY)(_needs_posix(demo.demo))
app.command(epilog=simulate.EPILOG, rich_help_panel=_TRY)(_needs_posix(simulate.simulate))
app.command(epilog=average.EPILOG, rich_help_panel=_TRY)(_needs_posix(average.average))

app.command(epilog=init.EPILOG, rich_help_panel=_COORDINATE)(init.init)
app.command(epilog=invite.EPILOG, rich_help_panel=_COORDINATE)(invite.invite)
app.command(epilog=run.EPILOG, rich_help_panel=_COORDINATE)(_needs_posix(run.run))
app.command("upload-urls", epilog=upload_urls.EPILOG, rich_help_panel=_COORDINATE)(
    upload_urls.upload_urls
)
app.command(epilog=roster.EPILOG, rich_help_panel=_COORDINATE)(roster.roster)

app.command(epilog=join.EPILOG, rich_help_panel=_SITE)(join.join)
app.command(epilog=upload.EPILOG, rich_help_panel=_SITE)(upload.upload)
app.command(epilog=download.EPILOG, rich_help_panel=_SITE)(download.download)
app.command(epilog=keygen.EPILOG, rich_help_panel=_SITE)(keygen.keygen)

app.command(epilog=plan.EPILOG, rich_help_panel=_INSPECT)(_needs_posix(plan.plan))
app.command(epilog=watch.EPILOG, rich_help_panel=_INSPECT)(watch.watch)
app.command(epilog=report.EPILOG, rich_help_panel=_INSPECT)(report.report)
app.command(epilog=verify.EPILOG, rich_help_panel=_INSPECT)(verify.verify)
app.command(epilog=privacy.EPILOG, rich_help_panel=_INSPECT)(privacy.privacy)

app.command(epilog=store.EPILOG, rich_help_panel=_SET_UP)(_needs_posix(store.store))
app.command(epilog=doctor.EPILOG, rich_help_panel=_SET_UP)(doctor.doctor)
app.command(epilog=operator.EPILOG, rich_help_panel=_SET_UP)(_needs_posix(operator.operator))
app.add_typer(aws_lambda.app, rich_help_panel=_SET_UP)


def _print_version(wanted: bool) -> None:
    if wanted:
        sys.stdout.write(f"gradsharding {__version__}\n")
        raise typer.Exit


@app.callback(
    invoke_without_command=True,
    epilog="[bold]Exit status[/bold]  0 success · 1 internal error · 2 invalid resource file or usage · "
    "3 round failed · 4 store unreachable or request denied · 5 member removed · "
    "130 interrupted (rerun to resume)\n\n"
    "[bold]Get started[/bold]\n\n  gradsharding demo\n\n"
    "  gradsharding simulate model/ --sites 4 --exec 'python train.py'",
)
def _root(
    context: typer.Context,
    version: Annotated[  # noqa: ARG001 - handled by its callback
        bool,
        typer.Option(
            "--version", callback=_print_version, is_eager=True, help="Print the version and exit."
        ),
    ] = False,
    debug: Annotated[  # noqa: ARG001 - execute() removes it from the arguments
        bool,
        typer.Option("--debug", help="Show tracebacks and debug logs. Accepted in any position."),
    ] = False,
) -> int:
    """Aggregate federated learning updates shard by shard in small, memory-capped functions.

    Sites upload .safetensors or .npy files to an S3 bucket. A round reads these updates and
    writes the aggregated model back to the store.
    """
    if context.invoked_subcommand is None:
        sys.stdout.write(context.get_help())
        return exits.INVALID
    try:
        kernels.numpy_requested()
    except ValueError as error:
        raise typer.BadParameter(str(error)) from None
    return exits.DONE


@cache
def _parser() -> Callable[..., object]:
    """Build the parser of all commands once. Calling ``app`` would build it for each command."""
    return typer.main.get_command(app)


def execute(arguments: list[str], wiring: Wiring | None = None) -> int:
    """Run one command and return its exit status.

    Errors are printed to stderr as a message; ``--debug`` adds the traceback.
    """
    # Users append --debug to a failed command, but Typer accepts it only before the command name.
    debug = "--debug" in arguments
    arguments = [argument for argument in arguments if argument != "--debug"]
    for stream in (sys.stdout, sys.stderr):
        if hasattr(stream, "reconfigure"):
            stream.reconfigure(errors="backslashreplace")
    try:
        with _log(debug), showing_outages(not debug):
            status = _parser()(
                arguments, prog_name="gradsharding", standalone_mode=False, obj=wiring or Wiring()
            )
    except ModuleNotFoundError:
        raise
    except (Exception, exits.Interrupted, KeyboardInterrupt) as error:  # noqa: BLE001 - reported below
        # The reader closed the pipe. With a path, it is a file system's ESHUTDOWN instead.
        if isinstance(error, BrokenPipeError) and not error.filename:
            terminal.discard_output(sys.stdout)
            return exits.INTERNAL
        if debug:
            terminal.show_traceback(error)
        status = _report_error(error, debug)
        try:
            if "--json" in arguments:
                terminal.print_json(_error_json(error))
            if sys.stdout is not None:
                sys.stdout.flush()
        except OSError:  # For example a full disk, which stderr has already reported.
            terminal.discard_output(sys.stdout)
        return status
    return status if isinstance(status, int) else exits.DONE


def _error_json(error: BaseException) -> dict[str, object]:
    """Build the object that ``--json`` prints for an error."""
    _, reason = exits.status_and_reason(error)
    message = exits.describe_system_error(error) or str(error)
    if reason is Reason.INTERNAL_ERROR:
        message = type(error).__name__
    elif isinstance(error, exits.CommandError) and not error.message:  # Formatted on demand.
        message = error.format_message()
    document: dict[str, object] = {"succeeded": False, "reason": str(reason), "message": message}
    # Of plan's UnplannedRound, whose module a site without the operator's packages cannot import.
    for name in ("site", "waiting_hour", "recommended", "storage"):
        if value := getattr(error, name, None):
            document[name] = value
    return document


def _report_error(error: BaseException, debug: bool) -> int:
    status, _ = exits.status_and_reason(error)
    match error:
        case exits.Interrupted() | KeyboardInterrupt():
            terminal.print_error("interrupted", str(error) or "nothing was changed")
        case exits.CommandError():
            text = error.format_message().rstrip()
            period = "" if text.endswith((".", "?", "!")) else "."
            terminal.print_error("error", f"{text}{period} See {_command_path(error)} --help.")
        case GradsShardingError():
            terminal.print_error("error", str(error))
        case OSError() | MemoryError() if exits.describe_system_error(error):
            terminal.print_error("error", exits.describe_system_error(error))
        case _:
            detail = f": {error}" if debug else ", run again with --debug"
            terminal.print_error("bug", f"{type(error).__name__}{detail}")
    return status


def _command_path(error: exits.CommandError) -> str:
    context = getattr(error, "ctx", None)
    return context.command_path if context is not None else "gradsharding"


@contextmanager
def _log(debug: bool) -> Iterator[None]:
    """Show log records only with ``--debug``; otherwise also silence Python's fallback handler."""
    log = logging.getLogger("gradsharding")
    handler = _EscapingHandler() if debug else logging.NullHandler()
    level = log.level
    log.addHandler(handler)
    if debug:
        log.setLevel(logging.DEBUG)
    try:
        yield
    finally:
        log.removeHandler(handler)
        log.setLevel(level)


class _EscapingHandler(logging.Handler):
    def emit(self, record: logging.LogRecord) -> None:
        for line in self.format(record).splitlines():
            sys.stderr.write(terminal.printable(line) + "\n")
