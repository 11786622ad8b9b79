"""Log scalars to a run of an MLflow tracking store."""

import hashlib
import re
from collections.abc import Sequence

from mlflow.entities import Metric, Run
from mlflow.tracking import MlflowClient

from gradsharding._tools.watching.scalars import ExportFailed, Scalar, ScalarId, choose_run

_TAG = "gradsharding.series"
_STATUSES = {"Unfinished": "RUNNING", "Finished": "FINISHED", "Failed": "FAILED"}
_URI_SECRETS = re.compile(r"(?<=://)\S*@|\?\S+")
_MAX_KEY = 250
"""MLflow rejects a whole batch that has a longer metric key."""
_KEPT_TAIL = 80
"""The characters at the end of a long key that stay. They include ``/sites/`` and any member."""


class MlflowExport:
    """One run in the experiment ``name``. Its history records what has been exported.

    ``location`` says where the series stores its models. After a restart, only the runs with that
    location are candidates.
    """

    def __init__(self, uri: str, name: str, location: str) -> None:
        self._uri = uri
        self._name = name
        self._location = location
        self._run: tuple[MlflowClient, str] | None = None
        self._status = ""

    def write(self, scalars: Sequence[Scalar], state: str) -> None:
        """Add the scalars that the run lacks, and set its status. Raises ExportFailed."""
        scalars = [scalar._replace(tag=_shortened(scalar.tag)) for scalar in scalars]
        try:
            self._write(scalars, _STATUSES[state])
        except Exception as error:  # noqa: BLE001 - each of MLflow's stores raises its own errors
            # A part of the batch may have arrived, so the next attempt reads the history again.
            self._run = None
            raise ExportFailed(
                _URI_SECRETS.sub("", f"--mlflow {self._uri} failed: {error}")
            ) from None

    def _write(self, scalars: Sequence[Scalar], status: str) -> None:
        if self._run is None:
            client = MlflowClient(self._uri)
            found = client.get_experiment_by_name(self._name)
            experiment = found.experiment_id if found else client.create_experiment(self._name)
            if not scalars and status == "RUNNING":
                return  # only its values tell which run a series has
            run, held = self._resume(client, experiment, scalars)
            self._run = client, run
            scalars = [scalar for scalar in scalars if scalar.identity not in held]
        client, run = self._run
        if scalars:
            metrics = [
                Metric(scalar.tag, scalar.value, scalar.milliseconds, scalar.step)
                for scalar in scalars
            ]
            client.log_batch(run, metrics, synchronous=True)
        if status != self._status:
            set_status = client.update_run if status == "RUNNING" else client.set_terminated
            set_status(run, status)
            self._status = status

    def _resume(
        self, client: MlflowClient, experiment: str, scalars: Sequence[Scalar]
    ) -> tuple[str, set[ScalarId]]:
        """Find or create the run, and return its ID and what it holds."""
        # A key may contain quotes, which a search filter cannot escape.
        digest = hashlib.sha256(self._location.encode()).hexdigest()[:32]
        runs = client.search_runs([experiment], f"tags.`{_TAG}` = '{digest}'")
        histories = {run.info.run_id: _history(client, run) for run in runs}
        run_id: str | None = choose_run(histories, scalars)
        if run_id is None:
            tags = {_TAG: digest, "gradsharding.output": self._location}
            run_id = str(client.create_run(experiment, tags=tags, run_name=self._name).info.run_id)
        self._status = client.get_run(run_id).info.status
        return run_id, histories.get(run_id, set())


def _history(client: MlflowClient, run: Run) -> set[ScalarId]:
    return {
        (tag, metric.step, metric.timestamp)
        for tag in run.data.metrics
        for metric in client.get_metric_history(run.info.run_id, tag)
    }


def _shortened(tag: str) -> str:
    """Replace the middle of a tag that is too long by a digest, which keeps tags distinct."""
    if len(tag) <= _MAX_KEY:
        return tag
    middle = f" {hashlib.sha256(tag.encode()).hexdigest()[:8]} "
    return tag[: _MAX_KEY - len(middle) - _KEPT_TAIL] + middle + tag[-_KEPT_TAIL:]
