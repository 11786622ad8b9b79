"""Run a trial in place of a ServerApp's rounds, and hand its results back to the app."""

import tempfile
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from gradsharding._site.flower_apps.client import Node
from gradsharding._site.flower_apps.initial_model import MODEL_FILE
from gradsharding._site.flower_apps.instructions import EVALUATE, TRAIN
from gradsharding._site.flower_apps.project import Config, spell_config
from gradsharding._site.flower_apps.server import run_server
from gradsharding._site.flower_apps.strategies import Outcome, StrategyRun
from gradsharding._site.flower_apps.translation import Request, Row, translate
from gradsharding._site.joining.errors import SetupError, TrainerFailed
from gradsharding._site.joining.weights import Weights
from gradsharding._tools.trials.checks import check_job
from gradsharding._tools.trials.custom_method import with_method
from gradsharding._tools.trials.flower.server_scores import app_weights, read_metrics
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.job import Job
from gradsharding._tools.trials.results import Results
from gradsharding._tools.trials.workers.seeding import seed_generators

_SEEDED_NOISE = "from which anyone can recompute the clients' random numbers, even privacy noise"


def run_app_trial(
    job: Job,
    given: frozenset[str],
    folder: TrialFolder,
    show: Callable[[list[Row]], None],
    tell: Callable[[str], None],
    run_job: Callable[[Job], Results],
) -> None:
    """Complete a job from its Flower app, ``show`` the translation, and have ``run_job`` run it.

    ``given`` is that of ``Request``, and ``tell`` prints the last results of the app's metric code.
    Raises SetupError, and the errors of ``run_job``.
    """
    app = job.flower
    assert app is not None

    def ask_client() -> Weights:
        first = Node(app.at_partition(0, len(job.sites)), job.sites[0])
        try:
            return first.initial_weights()
        except TrainerFailed as error:
            raise SetupError(
                f"the strategy has no initial parameters, and {error}. Pass a MODEL."
            ) from error.__cause__

    request = Request(
        series=job.series,
        given=given,
        model=job.given_model,
        is_secure=job.is_secure,
        ask_client=ask_client,
    )

    def take_over(run: StrategyRun) -> Outcome:
        series, rows = translate(run, request, job.model)
        if not job.is_secure:  # Secure sites run `join`, which sets no seed.
            rows.append(("seed", f"{job.series.seed or 0}, {_SEEDED_NOISE}"))
        show(rows)
        complete = replace(
            job,
            series=series,
            sets_rounds=job.sets_rounds or _has_more_rounds(folder, series.rounds),
            strategy=run,
        )
        results = run_job(with_method(complete, series.method))
        aggregated = read_metrics(folder.strategy)
        if aggregated and run.aggregates_metrics:
            last = max(aggregated)
            for kind, metrics in aggregated[last].items():
                if metrics:
                    tell(f"the strategy's {kind} metrics of round {last}: {spell_config(metrics)}")
        # The files have earlier runs' rounds too, but JSON changes arrays, bytes and numeric keys.
        return _outcome(complete, folder, results, aggregated | run.aggregated)

    with tempfile.TemporaryDirectory(prefix="gradsharding-") as temporary:
        job = replace(job, model=Path(temporary), has_temporary_model=True)
        check_job(job, folder.path)  # before the app takes its time to load
        # As in the workers, so that all agree on what the app's modules draw when imported.
        seed_generators(job.series.seed or 0)
        run_server(app, request.node_ids, take_over)


def _has_more_rounds(folder: TrialFolder, rounds: int) -> bool:
    record = folder.read_record()
    return record is not None and rounds > record.rounds


def _outcome(
    job: Job, folder: TrialFolder, results: Results, aggregated: dict[int, Config]
) -> Outcome:
    """Prefer the metrics that the strategy has ``aggregated`` to the report's means."""
    report = results.report
    server = read_metrics(folder.server_scores)
    train = {
        summary.round: dict(summary.metrics)
        for summary in report.rounds
        if summary.state == "Succeeded"
    }
    evaluate = {}
    for evaluation in report.evaluations:
        of_server = {f"server_{name}" for name in server.get(evaluation.round, ())}
        means = {
            name: metric.mean
            for name, metric in evaluation.metrics.items()
            if of_server.isdisjoint((name, name.rpartition("/")[0]))  # a list has one per value
        }
        if means:
            evaluate[evaluation.round] = means
    by_kind = {TRAIN: train, EVALUATE: evaluate}
    for number, kinds in aggregated.items():
        for kind, metrics in kinds.items():
            if metrics is None:
                by_kind[kind].pop(number, None)
            else:
                by_kind[kind][number] = metrics
    return Outcome(app_weights(job, results.final_model / MODEL_FILE), train, evaluate, server)
