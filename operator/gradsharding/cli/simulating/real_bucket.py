"""Write the shell commands that run a trial's job on a real bucket."""

import os
import shlex
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path, PurePosixPath

from gradsharding._tools.reports.report import SeriesReport
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.job import Job, OptionValue, assignments_in, option_arguments
from gradsharding.api.series import SeriesSpec
from gradsharding.api.series_template import SeriesTemplate
from gradsharding.cli import next_commands, series_options
from gradsharding.cli.ui.terminal import printable

_FILE = Path("series.yaml")
_NOT_OF_INIT = ("--test", "--keep-rounds", "--node-config")
_DEFAULTS = {
    "--method": series_options.DEFAULT_METHOD,
    "--deadline": series_options.DEFAULT_DEADLINE_SECONDS,
}


def real_bucket_commands(
    job: Job, folder: TrialFolder, series: SeriesSpec, report: SeriesReport
) -> Iterator[str]:
    """Yield comments and commands. ``series`` is the trial's, with the user's edits."""
    sites = tuple(member.name for member in series.trainers or ())
    best = series.best
    lost = sum(summary.discarded or summary.state == "Abandoned" for summary in report.rounds)
    real = replace(
        job.series,
        bucket="BUCKET",
        prefix="PREFIX/",
        rounds=max(1, series.rounds - lost) if series.rounds else 0,
        method=_method_argument(folder, series),
        best_metric=None if best is None else best.metric,
        best_mode=None if best is None else best.mode,
        patience=None if best is None else best.patience,
        members=sites,
        evaluators=tuple(series.evaluators),
        sample=None if series.sampling is None else series.sampling.count,
        seed=None if series.sampling is None else series.sampling.seed,
        keep_updates=None if series.retention is None else series.retention.updates,
        public_keys=("KEY",) * len(sites) if job.is_secure else None,
        model_name=PurePosixPath(series.initial_model or "").name,
        has_evaluation=series.evaluation is not None and series.trainers_score,
    )
    yield "# To run the same job on a real bucket, set your AWS credentials and fill in the capitals."
    if job.is_secure:
        yield "# Each site creates its key, and sends you the public KEY that it prints:"
        for site in sites:
            yield _line(["gradsharding", "keygen", "-o", f"{site}.key"])
    if _lacks_model(job):
        yield "# The strategy has no initial parameters, so save a client's as MODEL:"
        yield '# numpy.savez("model.npz", *client.get_parameters({}))'
    yield f"# Set up the series, with the latest values of {printable(folder.series)}:"
    yield _line(["gradsharding", "init", *_init_arguments(job, real, series)])
    yield "# In the new file, repeat any edits that these options lack, except discardedRounds."
    if series.retention and series.retention.rounds:
        yield f"# Also set retention.rounds to {series.retention.rounds} there."
    steps = next_commands.SECURE_STEPS if job.is_secure else next_commands.MEMBER_STEPS
    commands = next_commands.series_commands(real, _FILE, None)
    commands["invite"] = next_commands.invite_all_arguments(_FILE, None)
    for step, comment in next_commands.steps_of(real, steps).items():
        if step == "join":
            yield "# Meanwhile, each site joins with its file:"
            yield from (_site_line(job, real, site) for site in (*sites, *real.evaluators))
            continue
        yield f"# {comment}"
        yield _line(["gradsharding", step, *commands[step]])
    if report.best is not None:
        pointer = f"s3://{real.bucket}/{real.pointer_key}"
        yield "# Download the best model:"
        yield _line(["gradsharding", "download", pointer, "--best", "best/"])


def _lacks_model(job: Job) -> bool:
    """Check whether a Flower trial asked a client for its model, which ``init`` cannot do."""
    return job.strategy is not None and job.strategy.has_clients_model


def _method_argument(folder: TrialFolder, series: SeriesSpec) -> str:
    aggregation = series.round(series.first_round, None).aggregation
    if aggregation.custom is None:
        return aggregation.method
    path = next_commands.path_argument(folder.method_file(aggregation.custom))
    return f"{path}:{aggregation.custom.function}"


def _init_arguments(job: Job, real: SeriesTemplate, series: SeriesSpec) -> list[str]:
    suffix = "=KEY" if job.is_secure else ""
    chosen = {
        option: value
        for option, value in replace(job, series=real).series_options.items()
        if value != _DEFAULTS.get(option) and option not in _NOT_OF_INIT
    }
    options: dict[str, OptionValue] = {
        "--members": ",".join(site + suffix for site in real.members or ()),
        "--rounds": real.rounds,
        **chosen,
        **assignments_in(series),
        "--patience": real.patience,
        "--evaluation": real.has_evaluation,
        "--evaluators": ",".join(real.evaluators) or None,
    }
    target = f"s3://{real.bucket}/{real.prefix}"
    model = job.model if job.flower is None else job.given_model
    paths = [] if model is None else [next_commands.path_argument(model)]
    if _lacks_model(job):
        paths = ["MODEL"]
    if job.flower is not None:
        # The app's own values would replace any that are left out.
        options["--flower"] = str(job.flower.folder)
        options["--method"] = real.method
        options["--sample"] = real.sample or len(real.members or ())
    if real.buffers == ():
        options["--buffers"] = "none"
    return [*paths, target, *option_arguments(options)]


def _site_line(job: Job, real: SeriesTemplate, site: str) -> str:
    variables = job.site_variables(site)
    if job.script is not None:
        variables["GRADSHARDING_INVITATION"] = f"{site}.json"
        if job.is_secure:
            variables["GRADSHARDING_IDENTITY"] = f"{site}.key"
            variables["GRADSHARDING_ROSTER"] = next_commands.FINGERPRINT
        return _line(shlex.split(job.script), variables)
    ranks_by_metrics = real.best_metric is not None and not real.has_evaluation
    programs = option_arguments(
        {
            "--function": None if job.function is None else str(job.function),
            "--exec": job.trainer,
            "--evaluate": job.evaluator,
            "--num-examples": job.num_examples,
            "--share-metrics": job.is_secure and ranks_by_metrics,
        }
    )
    programs += job.flower_arguments(site)
    if site in real.evaluators:
        programs = ["--test", str(job.test)]
    join = next_commands.member_commands(real, site, _FILE, None, programs)["join"]
    return _line(["gradsharding", "join", *join], variables)


def _line(words: Sequence[str], variables: Mapping[str, str] | None = None) -> str:
    assignments = [f"{name}={_quoted(value)}" for name, value in (variables or {}).items()]
    return " ".join([*assignments, *map(_quoted, words)])


def _quoted(word: str) -> str:
    """Quote a word for the shell. A line break or control character must not reach the terminal."""
    if word.isprintable():
        return shlex.quote(word)
    escaped = "".join(map(_escaped, word))
    return f"$'{escaped}'"


def _escaped(character: str) -> str:
    if character.isprintable() and character not in "\\'":
        return character
    return "".join(f"\\x{byte:02x}" for byte in os.fsencode(character))
