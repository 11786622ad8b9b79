"""Continue a Flower trial with the initial model and the configs that it has stored."""

from gradsharding.api.series import SeriesSpec
from gradsharding.client.connection.store import Store
from gradsharding.flower_apps.initial_model import adopt_stored_model, require_buffers
from gradsharding.flower_apps.instructions import EVALUATE, TRAIN, read_instructions
from gradsharding.flower_apps.project import spell_config
from gradsharding.sdk.session.arguments import UsageError
from gradsharding.trials.events import Edited, OnEvent, Warned
from gradsharding.trials.job import Job


def adopt_stored(job: Job, series: SeriesSpec, store: Store, on_event: OnEvent) -> None:
    """Put the stored files into ``job.model``, and say where the app now differs from them."""
    wanted = read_instructions(job.model)
    aggregation = series.round(series.first_round, None).aggregation
    if aggregation.noise is not None:  # which only an edit of the series file can add
        require_buffers(wanted.names, aggregation.buffers or job.series.buffers, "noise")
    if adopt_stored_model(job.model, store, job.series.initial_folder, with_config=True):
        if job.given_model is not None:
            raise UsageError(
                f"the trial was started from another model than {job.given_model}. Give that "
                "model, or start another trial with --dir or --overwrite."
            )
        on_event(Edited("keeping the trial's initial model, instead of the app's new one"))
    stored = read_instructions(job.model)
    for number in range(1, job.series.rounds + 1):
        for kind in (TRAIN, EVALUATE):
            kept = stored.config(kind, number)
            if kept != wanted.config(kind, number):
                message = (
                    f"the app now has another {kind} config for round {number}, but a trial keeps "
                    f"those that it started with ({spell_config(kept or {})}). Override values in "
                    "spec.trainerSettings, or start again with --overwrite"
                )
                on_event(Warned(message))
                return
