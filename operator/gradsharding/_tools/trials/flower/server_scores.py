"""Call a Flower app's ``evaluate_fn`` for each model, before the sites get to work.

It runs in this process, because it may share variables with the app's ``main()``. The results go into
files, from which the sites add them to their own scores, and which a resumed trial reuses.
"""

import asyncio
import json
import traceback
from pathlib import Path
from typing import Any

from gradsharding._shared.store import Bucket
from gradsharding._site.flower_apps.initial_model import MODEL_FILE
from gradsharding._site.flower_apps.instructions import read_instructions
from gradsharding._site.flower_apps.project import Config
from gradsharding._site.joining.weights import Weights, in_order
from gradsharding._site.model_files.filesystem import replacing
from gradsharding._site.model_files.mapped import load
from gradsharding._site.transport.connection.store import Store
from gradsharding._site.transport.download import download
from gradsharding._tools.running.series_loop import ServeSites
from gradsharding._tools.trials.errors import TrialFailed
from gradsharding._tools.trials.flower.strategy_memory import noting_memory
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.job import Job
from gradsharding.api.pointer import Model, Pointer
from gradsharding.api.series import SeriesSpec


def with_server_scores(
    serve: ServeSites | None, job: Job, folder: TrialFolder, series: SeriesSpec, store: Store
) -> ServeSites | None:
    """Return a ``serve`` that first scores the pointer's model, if the job has a function for it."""
    if job.strategy is None or not job.strategy.evaluates:
        return serve
    run = job.strategy
    folder.server_scores.mkdir(parents=True, exist_ok=True)

    def score(model: Model) -> None:
        number = series.model_number(model.key)
        result = folder.server_scores / f"{number}.json"
        if number is None or result.exists():
            return
        copy = folder.server_scores / MODEL_FILE
        download(store, model.key, copy, pointed=model)
        weights = app_weights(job, copy)
        try:
            with noting_memory(run.strategy, folder.server_scores):
                metrics = run.evaluate(number, weights)
        except (Exception, SystemExit) as error:
            details = traceback.format_exc().rstrip()
            raise TrialFailed(f"evaluate_fn failed for round {number}:\n{details}") from error
        write_metrics(result, metrics)
        copy.unlink()

    async def score_and_serve(pointer: Pointer, updates: Bucket) -> None:
        if pointer.model is not None:
            await asyncio.to_thread(score, pointer.model)
        if serve is not None:
            await serve(pointer, updates)

    return score_and_serve


def write_metrics(path: Path, metrics: Config | None) -> None:
    """Save what the app's code has returned for a round."""
    with replacing(path) as file:
        file.write(json.dumps(metrics, default=_plain, skipkeys=True).encode())


def read_metrics(folder: Path) -> dict[int, Config]:
    """Return the saved metrics by round, without the rounds that have None."""
    files = [file for file in folder.glob("*.json") if file.stem.isdecimal()]
    results = {int(file.stem): json.loads(file.read_bytes()) for file in files}
    return {number: results[number] for number in sorted(results) if results[number] is not None}


def app_weights(job: Job, model: Path) -> Weights:
    """Map a model in the app's order. Excluded tensors have their initial values."""
    weights = load(job.model / MODEL_FILE) | load(model)
    return in_order(weights, read_instructions(job.model).names)


def _plain(value: Any) -> object:
    return value.tolist() if hasattr(value, "tolist") else str(value)
