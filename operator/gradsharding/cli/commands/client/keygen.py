"""``gradsharding keygen``: create the identity with which a site takes part in secure rounds."""

from pathlib import Path
from typing import Annotated

import typer

from gradsharding.cli.exits import DONE
from gradsharding.cli.options import Json
from gradsharding.cli.results import print_result

EPILOG = """[bold]Examples[/bold]

  gradsharding keygen -o north.key

Run it at the site. The file never leaves the site. Send the printed public key to the owner of the \
series, who adds it to spec.members."""


def keygen(
    output: Annotated[
        Path,
        typer.Option("--output", "-o", metavar="FILE", help="File to create for the private key."),
    ],
    as_json: Json = False,
) -> int:
    """Create a site's private key for secure aggregation, and print its public key."""
    from gradsharding._site.federation.secure.identity_file import create_identity

    if not output.parent.is_dir():
        raise typer.BadParameter(f"cannot write {output}: {output.parent} is not a directory.")
    key = create_identity(output).public_key
    message = f"wrote {output}: keep it at this site, and send only its public key to the others"
    print_result(as_json, {"file": str(output), "public_key": key}, (), message)
    if not as_json:
        typer.echo(key)
    return DONE
