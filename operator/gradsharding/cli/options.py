"""Arguments and options that several commands share, and the parsers of their values."""

# Typer evaluates annotations at runtime, so its modules omit `from __future__ import annotations`.
import re
from pathlib import Path
from typing import Annotated

import typer

from gradsharding.cli.systems import split_command
from gradsharding.cli.ui.terminal import print_error
from gradsharding_reducer.presence import exists

_ASSIGNMENT = re.compile(r"[A-Za-z_][A-Za-z0-9_]*=")

RoundFile = Annotated[
    Path,
    typer.Argument(
        metavar="ROUND.yaml", help="Resource file of a round or a series, as for kubectl."
    ),
]
FileOrTrial = Annotated[
    Path,
    typer.Argument(
        metavar="PATH", help="Resource file of a round or a series, or the folder of a trial."
    ),
]
Insecure = Annotated[
    bool,
    typer.Option(
        "--insecure",
        help="Accept a store that lets sites reach each other's objects, or plain HTTP to "
        "anything but loopback or an internal host name.",
    ),
]
Json = Annotated[
    bool, typer.Option("--json", help="Print the result as one JSON object on stdout.")
]
OutputKey = Annotated[
    str | None,
    typer.Option(
        metavar="KEY",
        help="Output key to use instead of spec.output.key. A different key is a separate round.",
    ),
]
CustomMethodFile = Annotated[
    str | None,
    typer.Option(
        "--method",
        metavar="FILE.py",
        help="The file of a custom method, which will run on this machine. Its hash must equal "
        "aggregation.custom.sha256.",
    ),
]
Profile = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="AWS profile with the store's credentials. Default: AWS_ACCESS_KEY_ID and "
        "AWS_SECRET_ACCESS_KEY, AWS_PROFILE or the default profile, else a web identity or container "
        "role. An EC2 instance role requires GRADSHARDING_INSTANCE_METADATA=true.",
    ),
]
Endpoint = Annotated[
    str | None,
    typer.Option(
        metavar="URL",
        help="Store URL, such as a port-forward's. A round resumes even if this changes. Default: "
        "spec.store.endpoint, AWS_ENDPOINT_URL_S3, AWS_ENDPOINT_URL, the profile's endpoint_url, else AWS S3.",
    ),
]
StoreEndpoint = Annotated[
    str | None,
    typer.Option(
        metavar="URL",
        help="Store URL, such as https://host:9000. Default: AWS_ENDPOINT_URL_S3, AWS_ENDPOINT_URL, "
        "the profile's endpoint_url, else AWS S3.",
    ),
]
Region = Annotated[
    str | None,
    typer.Option(
        metavar="NAME",
        help="Region of the store. Default: AWS_REGION, the profile's region, else us-east-1.",
    ),
]
Parallel = Annotated[
    int, typer.Option(min=1, max=64, metavar="N", help="Number of parts to transfer concurrently.")
]
AddressingStyle = Annotated[
    str | None,
    typer.Option(
        metavar="Path|VirtualHost",
        help="Whether the bucket name goes in the URL path or the host name. Default: Path.",
    ),
]
Uniform = Annotated[
    bool,
    typer.Option(
        "--uniform", help="Do not require an example count (for weighting: Uniform or Explicit)."
    ),
]
Urls = Annotated[
    Path | None,
    typer.Option(
        "--urls",
        metavar="FILE",
        help="Invitation from gradsharding invite, or URL file from gradsharding upload-urls, "
        "used instead of credentials.",
    ),
]
AllowOrigins = Annotated[
    list[str] | None,
    typer.Option(
        "--allow-origin",
        metavar="URL",
        help="Another store address to which the invitation's URLs may lead, such as "
        "https://s3.example:9000. Repeatable.",
    ),
]


def parse_num_examples(text: str) -> int:
    """Parse ``--num-examples``. A whole number may be written as ``1200.0``."""
    try:
        count = int(re.sub(r"\.0*$", "", text))
    except ValueError:
        count = 0
    if not 1 <= count <= 2**53:
        raise typer.BadParameter(f"{text!r} is not a whole number from 1 to 2^53.")
    return count


def _parse_shard_size(text: str) -> int:
    from gradsharding._site.transport.objects.options import parse_shard_size

    try:
        return parse_shard_size(text)
    except ValueError:
        raise typer.BadParameter(f"{text!r} is not a size such as 5GB or 500MiB.") from None


ShardSize = Annotated[
    int | None,
    typer.Option(
        parser=_parse_shard_size,
        metavar="SIZE",
        help="Write the model as a folder of Hugging Face shards of this size, such as 5GB. "
        "A model larger than this machine's memory needs that.",
    ),
]


def bucket_and_key(target: str, name: str = "") -> tuple[str, str]:
    """Split ``s3://BUCKET/KEY``, appending ``name`` if the key ends with a slash."""
    match = re.fullmatch(r"s3://([^/]+)/(.*)", target, re.DOTALL)
    if match is None or not match[2]:
        raise typer.BadParameter(f"{target} is not of the form s3://BUCKET/KEY.")
    key = match[2]
    return match[1], f"{key}{name}" if key.endswith("/") else key


def existing_model(path: Path) -> Path:
    """Raise BadParameter unless the path exists, apart from any ``::KEY`` at its end."""
    from gradsharding._site.transport.sources.conversion import split_selection

    if not exists(split_selection(path)[0]):
        raise typer.BadParameter(f"Path {str(path)!r} does not exist.")
    return path


def is_given(context: typer.Context, parameter: str) -> bool:
    """Check whether the user has set a parameter, even to its default."""
    source = context.get_parameter_source(parameter)
    return source is not None and source.name != "DEFAULT"


def command_arguments(command: str, option: str, purpose: str, parent: str = "join") -> list[str]:
    """Split the value of an option that the command ``parent`` runs. Raises BadParameter."""
    try:
        arguments = split_command(command)
    except ValueError as error:
        raise typer.BadParameter(f"{option} cannot be parsed: {error}") from None
    if not arguments:
        raise typer.BadParameter(f"{option} is empty. Specify the {purpose} command.")
    if _ASSIGNMENT.match(arguments[0]):
        name = arguments[0].partition("=")[0]
        raise typer.BadParameter(
            f"{option} runs without a shell, so it cannot start with {name}=VALUE. Set {name} for "
            f"gradsharding {parent} itself, whose environment the command inherits, or on Linux and "
            f"macOS start the command with: env {name}=VALUE"
        )
    if _program_name(arguments) == "sbatch":
        print_error(
            "warning",
            f"{option} runs sbatch, whose job stays queued or running when {parent} stops the "
            "command, as it does for each missed round. Use srun, whose job ends with it",
        )
    return arguments


def _program_name(arguments: list[str]) -> str | None:
    """Return the name of the program that a command runs, also behind ``env NAME=VALUE``."""
    names = (Path(word).name for word in arguments if not _ASSIGNMENT.match(word))
    return next((name for name in names if name != "env"), None)
