"""``gradsharding store``: run a local S3 server for experiments."""

import time
from pathlib import Path
from typing import Annotated

import typer

from gradsharding.cli.exits import DONE, Interrupted
from gradsharding.cli.lifecycle import handle_interrupts
from gradsharding.cli.options import Json
from gradsharding.cli.ui.terminal import print_json, print_message
from gradsharding.errors import StoreUnreachable

EPILOG = """[bold]Examples[/bold]

  gradsharding store --dir s3 --port 9000 --bucket federation

  gradsharding store --dir s3 --json | head -1   [dim]# prints one line, then keeps serving[/dim]

Restarting with the same directory keeps the data and credentials. The server listens only on 127.0.0.1. \
Press Ctrl-C to stop it."""


def store(
    directory: Annotated[
        Path,
        typer.Option(
            "--dir", metavar="DIR", help="Directory for data and credentials, created if missing."
        ),
    ],
    port: Annotated[
        int | None,
        typer.Option(
            min=1,
            max=65535,
            help="Port to listen on. Default: a different free port on each start.",
        ),
    ] = None,
    bucket: Annotated[
        list[str] | None,
        typer.Option(
            metavar="NAME", help="Bucket to create if it does not exist. May be repeated."
        ),
    ] = None,
    as_json: Json = False,
) -> int:
    """Run a local S3 server (SeaweedFS) and print its endpoint and credentials once it is ready."""
    with handle_interrupts():
        from gradsharding._shared.store.embedded import EmbeddedStore

        print_message(f"starting an S3 server on {directory}")
        with EmbeddedStore.start(directory, port, durable=True) as server:
            for name in bucket or ():
                server.create_bucket(name)
            server.compaction.start()  # or pruned updates would keep their space for 15 minutes
            if as_json:
                print_json(
                    {
                        "endpoint": server.endpoint,
                        "access_key": server.access_key,
                        "secret_key": server.secret_key,
                        "region": server.region,
                    }
                )
            else:
                _print_exports(server.endpoint, server.access_key, server.secret_key, server.region)
                print_message("serving; press Ctrl-C to stop")
            try:
                while server.running:
                    time.sleep(0.5)
            except Interrupted:
                return DONE
        raise StoreUnreachable(f"The S3 server exited unexpectedly. See {directory / 'weed.log'}.")


def _print_exports(endpoint: str, access_key: str, secret_key: str, region: str) -> None:
    """Print shell exports, preceded by a comment with the value for spec.store.endpoint."""
    typer.echo(f"# endpoint: {endpoint}")
    for name, value in (
        ("AWS_ACCESS_KEY_ID", access_key),
        ("AWS_SECRET_ACCESS_KEY", secret_key),
        ("AWS_REGION", region),
        ("AWS_ENDPOINT_URL", endpoint),
    ):
        typer.echo(f"export {name}={value}")
