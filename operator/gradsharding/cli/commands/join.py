"""``gradsharding join``: take part in a series with any training program."""

import warnings
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from gradsharding.cli.lifecycle import handle_interrupts
from gradsharding.cli.options import Profile
from gradsharding.cli.transfer_options import (
    AddressingStyle,
    Endpoint,
    Region,
    Urls,
    bucket_and_key,
    open_url_file,
    parse_num_examples,
)

EPILOG = """[bold]Environment of the trainer[/bold]

  GRADSHARDING_MODEL    path of the model to start from; empty if the series has no model yet
  GRADSHARDING_UPDATE   path to write: a safetensors file with num_examples in its metadata, or with
                        --num-examples the output of save_pretrained, torch.save or numpy.savez
  GRADSHARDING_ROUND    number of the current round
  GRADSHARDING_ROUNDS   number of the last round
  GRADSHARDING_CONTENT  what the update must contain: Weights or Deltas

[bold]Examples[/bold]

  gradsharding join s3://federation/digits/latest.json --client hospital-7 --exec "python train.py"

  gradsharding join --urls hospital-7.json --exec "python train.py"   [dim]# without credentials[/dim]

After an interruption, rerun the command to rejoin at the current round.

[bold]Exit status[/bold]  0 series finished · 3 series or trainer failed · \
4 store unreachable or request denied · 130 interrupted"""


def join(
    trainer: Annotated[
        str,
        typer.Option(
            "--exec",
            metavar="COMMAND",
            help="Training command, run once per round without a shell.",
        ),
    ],
    pointer: Annotated[
        str | None,
        typer.Argument(
            metavar="s3://BUCKET/KEY", help="Location of the series pointer. Omit it with --urls."
        ),
    ] = None,
    client: Annotated[
        str | None,
        typer.Option(
            metavar="NAME",
            help="Client name, used to name its update in every round. Omit it with --urls.",
        ),
    ] = None,
    urls: Urls = None,
    folder: Annotated[
        Path | None,
        typer.Option(
            "--dir",
            metavar="DIR",
            help="Working directory for the model and update. Default: ./NAME, after the client.",
        ),
    ] = None,
    num_examples: Annotated[
        int | None,
        typer.Option(
            parser=parse_num_examples,
            metavar="N",
            help="Number of training examples per update, if its file does not specify it.",
        ),
    ] = None,
    uniform: Annotated[
        bool,
        typer.Option(
            "--uniform",
            help="Do not require an example count (for weighting: Uniform or Explicit).",
        ),
    ] = False,
    endpoint: Endpoint = None,
    region: Region = None,
    addressing_style: AddressingStyle = None,
    profile: Profile = None,
) -> int:
    """Join a series: in each round, download the model, run a trainer and upload its update."""
    with (
        handle_interrupts("run the same command again to rejoin the series"),
        warnings.catch_warnings(),
    ):
        import os
        import subprocess

        from gradsharding.api.pointer import SeriesState
        from gradsharding.cli.exits import DONE, FAILED
        from gradsharding.cli.systems import split_command
        from gradsharding.cli.trainer_output import TrainerOutput
        from gradsharding.cli.ui.terminal import format_bytes, print_error, print_message
        from gradsharding.client.configured import open_store
        from gradsharding.client.federation import Federation, TooLate
        from gradsharding.client.file_names import file_name_problem
        from gradsharding.client.waiting import retry_until_reachable
        from gradsharding.errors import ModelWarning

        warnings.simplefilter("ignore", ModelWarning)  # printed after the upload
        try:
            command = split_command(trainer)
        except ValueError as error:
            raise typer.BadParameter(f"--exec cannot be parsed: {error}") from None
        if not command:
            raise typer.BadParameter("--exec is empty. Specify the training command.")
        if urls is not None and pointer is None and client is None:
            url_set, _ = open_url_file(urls, endpoint, region, profile)
            federation, source, client = Federation(urls=url_set), str(urls), url_set.client
        elif urls is None and pointer is not None and client is not None:
            bucket, key = bucket_and_key(pointer)
            store, source = open_store(bucket, endpoint, region, profile, addressing_style), pointer
            federation = Federation(store, key, client=client)
        else:
            raise typer.BadParameter(
                "Specify either s3://BUCKET/KEY with --client, or only --urls."
            )
        if folder is None:
            for name in client.split("/"):
                if problem := file_name_problem([name]):
                    raise typer.BadParameter(f"{problem}. Choose a working directory with --dir.")
            folder = Path(client)
        folder.mkdir(parents=True, exist_ok=True)
        model, update = folder / "model.safetensors", folder / "update.safetensors"
        print_message(f"waiting for a round of {source}")
        while True:
            current = federation.wait(tell=print_message)
            if current.state is SeriesState.FINISHED:
                print_message(f"series {current.series} finished after round {current.round}")
                return DONE
            if current.state is SeriesState.FAILED:
                print_error("error", f"series {current.series} failed in round {current.round}")
                return FAILED
            if current.model is not None:
                retry_until_reachable(
                    lambda: federation.download(model, tell=print_message), print_message
                )
            output = TrainerOutput(update)
            print_message(f"round {current.round} of {current.rounds}: {trainer}")
            environment = {
                "GRADSHARDING_MODEL": str(model) if current.model is not None else "",
                "GRADSHARDING_UPDATE": str(update),
                "GRADSHARDING_ROUND": str(current.round),
                "GRADSHARDING_ROUNDS": str(current.rounds),
                "GRADSHARDING_CONTENT": current.content,
            }
            try:
                done = subprocess.run(  # noqa: S603 - the command is the user's own
                    command, env=os.environ | environment, check=False
                )
            except OSError as error:
                raise typer.BadParameter(f"--exec: {command[0]}: {error.strerror}") from None
            if done.returncode:
                print_error(
                    "error",
                    f"the trainer exited with status {done.returncode} in round {current.round}",
                )
                return FAILED
            written = output.written()
            if not written:
                print_error("error", f"the trainer did not write {update} in round {current.round}")
                return FAILED
            if len(written) > 1:
                names = " and ".join(map(str, written))
                print_error("error", f"the trainer wrote {names}: have it write only {update}")
                return FAILED
            try:
                sent = retry_until_reachable(
                    partial(
                        federation.upload,
                        written[0],
                        num_examples=num_examples,
                        weighted=not uniform,
                    ),
                    print_message,
                )
            except TooLate as error:
                print_message(str(error))
                continue
            for warning in sent.warnings:
                print_error("warning", warning.message)
            if sent.bytes_sent:
                print_message(f"round {current.round}: uploaded {format_bytes(sent.bytes)}")
            else:
                print_message(f"round {current.round}: update already uploaded")
