"""The options that define a new series, which ``init`` and ``simulate`` share."""

from pathlib import Path
from typing import Annotated

import typer

from gradsharding.cli.options import existing_model

DEFAULT_ROUNDS = 10
DEFAULT_METHOD = "FedAvg"
DEFAULT_DEADLINE_SECONDS = 3600

# The groups of options in the help. They appear in the order of a command's parameters.
SITES = "Sites"
TRAINING = "Training"
ROUNDS = "Rounds"
AGGREGATION = "Aggregation"
EVALUATION = "Evaluation"


def _capitalized(text: str | None) -> str | None:
    return None if text is None else text.capitalize()


def initial_model(argument: str | None, flower: Path | None) -> Path | None:
    """Return the path of MODEL, which only a Flower app can replace. Raises BadParameter."""
    if argument is None:
        if flower is None:
            raise typer.BadParameter("Specify the initial MODEL, or a Flower app with --flower.")
        return None
    try:
        return existing_model(Path(argument))
    except typer.BadParameter as error:
        raise typer.BadParameter(error.message, param_hint="'MODEL'") from None


InitialModel = Annotated[
    str | None,
    typer.Argument(
        metavar="MODEL",
        help="The initial model: any file or directory that upload accepts. "
        "A directory's config and tokenizer files are uploaded too, and its weight files merged. "
        "Optional with --flower.",
    ),
]
MinClients = Annotated[
    int | None,
    typer.Option(
        min=1,
        metavar="N",
        help="Fewest updates that a round needs by its deadline. "
        "Default: a majority of the sites that train, or all with init --clients.",
        rich_help_panel=ROUNDS,
    ),
]
Sample = Annotated[
    int | None,
    typer.Option(
        min=1,
        metavar="K",
        help="Number of sites that train in each round. Default: all.",
        rich_help_panel=SITES,
    ),
]
Seed = Annotated[
    int | None,
    typer.Option(min=0, metavar="S", help="Seed for --sample. Default: 0.", rich_help_panel=SITES),
]
Rounds = Annotated[
    int,
    typer.Option(
        min=0,
        metavar="N",
        help="Number of rounds. With 0, the sites only score MODEL.",
        rich_help_panel=ROUNDS,
    ),
]
KeepUpdates = Annotated[
    int | None,
    typer.Option(
        min=1,
        metavar="N",
        help="Keep the sites' updates of only the last N rounds. Deletes no model. Default: all.",
        rich_help_panel=ROUNDS,
    ),
]
Method = Annotated[
    str,
    typer.Option(
        metavar="NAME|FILE.py",
        help="Aggregation method, such as FedAdam or FedMedian, or your own function as "
        "FILE.py or FILE.py:FUNCTION.",
        rich_help_panel=AGGREGATION,
    ),
]
Parameters = Annotated[
    list[str] | None,
    typer.Option(
        "--parameter",
        metavar="NAME=VALUE",
        help="Parameter of the method, such as serverMomentum=0.9. Repeatable.",
        rich_help_panel=AGGREGATION,
    ),
]
Settings = Annotated[
    list[str] | None,
    typer.Option(
        "--setting",
        metavar="NAME=VALUE",
        help="Setting for the trainers, such as lr=0.01. VALUE is JSON or plain text. Repeatable.",
        rich_help_panel=TRAINING,
    ),
]
Compression = Annotated[
    str | None,
    typer.Option(
        metavar="Int8|Int4|Int1",
        callback=_capitalized,
        help="Quantize the sites' uploads and downloads to 8, 4 or 1 bits per weight. Default: none.",
        rich_help_panel=AGGREGATION,
    ),
]
Exclude = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PATTERN",
        help="Do not aggregate the tensors that match, such as 'head.*'. Repeatable. "
        "Each site keeps its own values.",
        rich_help_panel=AGGREGATION,
    ),
]
Buffers = Annotated[
    list[str] | None,
    typer.Option(
        metavar="PATTERN",
        help="Tensors that hold statistics, such as '*.variance'. They bypass "
        "compression, a server optimizer and your own method. Usual names such as running_var "
        "are always included. So are the buffers that the model's file lists, unless you pass "
        "'none'. Repeatable.",
        rich_help_panel=AGGREGATION,
    ),
]
Evaluation = Annotated[
    bool,
    typer.Option(
        "--evaluation",
        help="Ask the sites to score every model, with --evaluate or in their own script.",
        rich_help_panel=EVALUATION,
    ),
]
Best = Annotated[
    str | None,
    typer.Option(
        metavar="METRIC",
        help="Track the best model by a metric that sites report.",
        rich_help_panel=EVALUATION,
    ),
]
BestMode = Annotated[
    str | None,
    typer.Option(
        metavar="Min|Max",
        callback=_capitalized,
        help="Whether the lowest or highest value is best. Default: by the metric's name.",
        rich_help_panel=EVALUATION,
    ),
]
Patience = Annotated[
    int | None,
    typer.Option(
        min=1,
        metavar="N",
        help="Finish early once N scored models in a row have not improved on --best.",
        rich_help_panel=EVALUATION,
    ),
]
Deadline = Annotated[
    int,
    typer.Option(
        min=1,
        metavar="SECONDS",
        help="Time that a round waits for updates.",
        rich_help_panel=ROUNDS,
    ),
]
Name = Annotated[
    str | None,
    typer.Option(
        "--name", metavar="NAME", help="Name of the series. Default: the last folder of its prefix."
    ),
]
