"""Take a Flower app's strategy through the rounds of a trial, each after it has been aggregated.

A round is *opened* when its model appears: the strategy gets the trainers' replies. It is *closed*
once the sites have scored that model: the strategy gets the scores, its metrics are saved, and the
replies are deleted. A resumed trial repeats a round that was not closed from its start, because
``aggregate_evaluate`` often saves what ``aggregate_fit`` has remembered.
"""

import asyncio
import json
import shutil
import threading
import traceback
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

from gradsharding._coordinator.rounds.participation import member_outcomes
from gradsharding._shared.documents.keys import MANIFEST_SUFFIX
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.store import Bucket
from gradsharding._site.flower_apps.aggregation import Aggregator, ModelChanged
from gradsharding._site.flower_apps.initial_model import MODEL_FILE
from gradsharding._site.flower_apps.instructions import EVALUATE, TRAIN, read_instructions
from gradsharding._site.flower_apps.live_configs import LiveConfigs
from gradsharding._site.flower_apps.project import Config
from gradsharding._site.flower_apps.replies import read_replies
from gradsharding._site.flower_apps.strategies import KEEP_SERVER
from gradsharding._site.model_files.filesystem import replacing
from gradsharding._site.transport.connection.store import Store
from gradsharding._site.transport.download import download
from gradsharding._tools.running.series_loop import ServeSites
from gradsharding._tools.trials.errors import TrialFailed
from gradsharding._tools.trials.flower.server_scores import app_weights, write_metrics
from gradsharding._tools.trials.flower.strategy_memory import noting_memory
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.job import Job
from gradsharding.api.pointer import Model, Pointer
from gradsharding.api.series import SeriesSpec

_STATUSES = "statuses.json"
"""What became of each site's update. Written last, so it marks a round that can be opened."""


class StrategyRounds:
    """Wraps the ``serve`` of a trial's sites. Its methods raise TrialFailed."""

    def __init__(
        self,
        serve: ServeSites | None,
        job: Job,
        folder: TrialFolder,
        series: SeriesSpec,
        store: Store,
        warn: Callable[[str], None],
    ) -> None:
        assert job.strategy is not None
        self._serve = serve
        self._job = job
        self._run = job.strategy
        self._folder = folder.strategy
        self._series = series
        self._store = store
        self._warn = warn
        self._configs = None
        if self._run.evaluates or self._run.aggregates_metrics:
            settings = series.trainer_settings or ()
            self._configs = LiveConfigs(
                self._run, read_instructions(job.model), settings, self._report_config
            )
        self._aggregator = Aggregator(self._run, warn)
        self._lock = threading.Lock()  # The thread of a cancelled attempt keeps running.
        self._model: Model | None = None
        self._opened: dict[int, Config | None] = {}
        """The metrics by message type, or None for a round whose replies are incomplete."""

    async def serve(self, pointer: Pointer, updates: Bucket) -> None:
        """Open the round that made the pointer's model, and then serve the sites."""
        if pointer.model is not None:
            await asyncio.to_thread(self._advance, pointer.model, updates)
        if self._serve is not None:
            await self._serve(pointer, updates)

    def close_rounds(self, except_for: int | None = None) -> None:
        """Close the rounds whose models the sites no longer score."""
        pending = {int(file.parent.name) for file in self._folder.glob(f"*/{_STATUSES}")}
        for number in sorted(pending - {except_for}):
            self._open(number)
            self._close(number)

    def _advance(self, model: Model, bucket: Bucket) -> None:
        number = self._series.model_number(model.key)
        with self._lock:
            if model == self._model or number is None:
                return
            self.close_rounds(except_for=number)
            manifest = bucket.get(model.key + MANIFEST_SUFFIX)
            if manifest is None or (self._folder / f"{number}.json").exists():
                self._download(model, self._folder)
                self._configure(EVALUATE, number, compares=False)
            else:
                self._download(model, self._folder / str(number))
                _, prefix = self._series.updates_location(number)
                outcomes = member_outcomes(Manifest.from_json(manifest), prefix)
                statuses = {site: outcome.status for site, outcome in outcomes.items()}
                with replacing(self._folder / str(number) / _STATUSES) as file:
                    file.write(json.dumps(statuses).encode())
                self._open(number)
            self._model = model

    def _download(self, model: Model, folder: Path) -> None:
        folder.mkdir(parents=True, exist_ok=True)
        if self._run.runs_subclass:
            download(self._store, model.key, folder / MODEL_FILE, pointed=model)

    def _open(self, number: int) -> None:
        if number in self._opened:
            return
        run = self._run
        previous = self._folder / MODEL_FILE
        if run.runs_subclass and previous.exists():
            run.start_from(app_weights(self._job, previous))
        self._configure(TRAIN, number)
        self._opened[number] = self._aggregate_training(number)

    def _aggregate_training(self, number: int) -> Config | None:
        folder = self._folder / str(number)
        statuses = json.loads((folder / _STATUSES).read_bytes())
        sites = [site for site in self._job.sites if statuses.get(site) in ("Used", "Unchosen")]
        unchosen = [site for site in sites if statuses[site] == "Unchosen"]
        replies = read_replies(self._folder, TRAIN, number, sites)
        is_complete = len(replies) == len(sites)
        if is_complete and not self._run.runs_subclass:
            metrics = self._aggregator.metrics(TRAIN, replies, unchosen)
            return {} if metrics is None else {TRAIN: metrics}
        has_arrays = all(reply.array_records for reply in replies.values())
        if is_complete and has_arrays and (folder / MODEL_FILE).exists():
            model = app_weights(self._job, folder / MODEL_FILE)
            self._run.start_from(model)
            with self._calling_subclass(number):
                return {TRAIN: self._aggregator.train(number, replies, unchosen, model)}
        if self._run.aggregates_metrics:
            self._warn(
                f"the strategy does not see round {number}, because not all of its replies were "
                "kept. main() gets the mean of each metric for every such round"
            )
        return None

    def _close(self, number: int) -> None:
        results = self._opened.pop(number)
        self._configure(EVALUATE, number)
        if results is not None:
            replies = read_replies(self._folder, EVALUATE, number, self._job.sites)
            if self._run.runs_subclass:
                with self._calling_subclass(number):
                    results[EVALUATE] = self._aggregator.evaluate(number, replies)
            elif (metrics := self._aggregator.metrics(EVALUATE, replies)) is not None:
                results[EVALUATE] = metrics
            self._run.aggregated[number] = results
        write_metrics(self._folder / f"{number}.json", results)
        folder = self._folder / str(number)
        (folder / _STATUSES).unlink()
        if (folder / MODEL_FILE).exists():
            (folder / MODEL_FILE).replace(self._folder / MODEL_FILE)
        # Skipped rounds and late sites leave replies too.
        for path in self._folder.iterdir():
            if path.name.isdecimal() and int(path.name) <= number:
                shutil.rmtree(path, ignore_errors=True)

    def _configure(self, kind: str, number: int, *, compares: bool = True) -> None:
        if self._configs is not None:
            self._configs.configure(kind, number, compares=compares)

    def _report_config(self, kind: str, message: str) -> None:
        if kind == TRAIN:
            raise TrialFailed(f"{message}.")
        self._warn(message)  # It changes no model.

    @contextmanager
    def _calling_subclass(self, number: int) -> Iterator[None]:
        subject = f"in round {number}, the strategy {type(self._run.strategy).__name__}"
        remedy = (
            "To go on without its aggregation, logging and checkpoints, add --method "
            f"{self._job.series.method}."
        )
        try:
            with noting_memory(self._run.strategy, self._folder):
                yield
        except ModelChanged as change:
            raise TrialFailed(
                f"{subject} returned {change}. A subclass must pass the replies to its base class "
                f"unchanged, and return that model. {remedy} To keep its rule, start another "
                f"trial with --method FILE.py, {KEEP_SERVER}"
            ) from None
        except (Exception, SystemExit) as error:
            raise TrialFailed(f"{subject} failed:\n{traceback.format_exc()}{remedy}") from error
