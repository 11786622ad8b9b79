"""Build the commands that run a new series, which ``init`` prints and ``simulate`` saves.

``Arguments`` are those of ``gradsharding``'s commands, by the command's name.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from gradsharding._site.flower_apps.project import FlowerApp
    from gradsharding.api.series_template import SeriesTemplate

Arguments = dict[str, list[str]]

FINGERPRINT = "FINGERPRINT"
"""Stands for the roster's fingerprint, which the sites must compare before they pin it."""

STEPS = {
    "run": "Run the series:",
    "join": "Start each client, with its own name and training command:",
    "download": "Download the final model:",
}
"""The order of the commands, and the comment that introduces each."""
MEMBER_STEPS = {
    "invite": "Invite the members, and send each file privately to its site:",
    **STEPS,
    "join": "Each site joins with its file and its own training command:",
}
SECURE_STEPS = {
    "roster": "Set the members' weights in the file, then have all sites compare the fingerprint:",
    **MEMBER_STEPS,
}

_TRAINER = ("--exec", "python train.py")
_EVALUATOR = ("--evaluate", "python evaluate.py")


def steps_of(series: SeriesTemplate, steps: dict[str, str]) -> dict[str, str]:
    """Adapt the steps to a series without rounds, which has scores for its result."""
    if series.rounds:
        return steps
    return {step: comment for step, comment in steps.items() if step != "download"} | {
        "join": "Each site joins with its file and its own scoring command:",
        "report": "Show the scores. Name several series files to compare their models:",
    }


def series_commands(
    series: SeriesTemplate, file: Path, profile: str | None, app: FlowerApp | None = None
) -> Arguments:
    """Build the commands that run the series, join it and download its result."""
    credentials = _credentials(profile)
    # Clients do not have the series file, so their command must locate the store.
    store = ["--endpoint", series.endpoint] if series.endpoint else []
    store += credentials
    if series.region and series.region != "us-east-1":
        store += ["--region", series.region]
    if series.addressing_style and series.addressing_style != "Path":
        store += ["--addressing-style", series.addressing_style]
    bucket = f"s3://{series.bucket}/"
    program = _TRAINER if app is None else app.at_partition(0, series.clients or 1).arguments()
    trainer = ["--client", "client-1", *program, *required_join_options(series)]
    method = [] if series.custom is None else ["--method", series.method]
    commands = {
        "run": [path_argument(file), *method, *credentials],
        "join": [bucket + series.pointer_key, *trainer, *store],
        # Only the pointer knows the final model of a series that finishes early or goes back.
        "download": [bucket + series.pointer_key, "--final", "final/", *store],
    }
    if not series.rounds:
        commands["report"] = [path_argument(file), *credentials]
    if series.public_keys:
        commands["roster"] = [path_argument(file)]
    return commands


def member_commands(
    series: SeriesTemplate,
    member: str,
    file: Path,
    profile: str | None,
    programs: Sequence[str] | None = None,
    app: FlowerApp | None = None,
) -> Arguments:
    """Build the commands that invite a member, and that its site joins with.

    ``programs`` are the options of ``join`` that name the site's programs. The default is an example.
    """
    if programs is None:
        programs = _example_programs(series, member, app)
    options = [] if member in series.evaluators else required_join_options(series)
    invitation = f"{member}.json"
    pin = ["--identity", f"{member}.key", "--roster", FINGERPRINT] if series.public_keys else []
    return {
        "invite": [path_argument(file), member, "-o", invitation, *_credentials(profile)],
        "join": ["--urls", invitation, *pin, *programs, *options],
    }


def _example_programs(series: SeriesTemplate, member: str, app: FlowerApp | None) -> Sequence[str]:
    trainers = series.members or ()
    if app is not None and member in trainers:
        return app.at_partition(trainers.index(member), len(trainers)).arguments()
    if member in series.evaluators or not series.rounds:
        return _EVALUATOR
    return _TRAINER + _EVALUATOR if series.has_evaluation else _TRAINER


def invite_all_arguments(file: Path, profile: str | None) -> list[str]:
    """Return the arguments of the one ``invite`` that writes every member's file."""
    return [path_argument(file), "--all", *_credentials(profile)]


def required_join_options(series: SeriesTemplate) -> list[str]:
    """Return the options of ``join`` that follow from the series' settings."""
    options = []
    if not series.is_weighted:
        options.append("--uniform")
    if series.exclude:
        options.append("--keep-local")
    if series.public_keys and series.has_evaluation:
        options.append("--share-metrics")
    return options


def path_argument(path: Path) -> str:
    """Spell a path so that no command takes it for an option."""
    return f"./{path}" if str(path).startswith("-") else str(path)


def _credentials(profile: str | None) -> list[str]:
    return ["--profile", profile] if profile else []
