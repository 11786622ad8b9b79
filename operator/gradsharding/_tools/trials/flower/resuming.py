"""Continue a Flower trial with the initial model and the configs that it has stored."""

from collections.abc import Iterator, Mapping, Sequence
from typing import Any

from gradsharding._site.flower_apps.initial_model import adopt_stored_model, require_buffers
from gradsharding._site.flower_apps.instructions import (
    EVALUATE,
    TRAIN,
    Instructions,
    node_id,
    read_instructions,
    with_settings,
)
from gradsharding._site.flower_apps.project import Config, spell_config
from gradsharding._site.transport.connection.store import Store
from gradsharding._tools.session.arguments import UsageError
from gradsharding._tools.trials.events import Edited, OnEvent, Warned
from gradsharding._tools.trials.job import Job
from gradsharding.api.series import SeriesSpec


def adopt_stored(job: Job, series: SeriesSpec, store: Store, on_event: OnEvent) -> None:
    """Put the stored files into ``job.model``, and say where the app now differs from them."""
    wanted = read_instructions(job.model)
    aggregation = series.round(series.first_round, None).aggregation
    # Only an edit of the series file can add noise.
    if aggregation.noise is not None and aggregation.buffers is None:
        require_buffers(wanted.names, job.series.buffers, "noise")
    if adopt_stored_model(job.model, store, job.series.initial_folder, with_config=True):
        if job.given_model is not None:
            raise UsageError(
                f"the trial was started from another model than {job.given_model}. Give that "
                "model, or start another trial with --dir or --overwrite."
            )
        on_event(Edited("keeping the trial's initial model, instead of the app's new one"))
    stored = read_instructions(job.model)
    if warnings := list(compare_configs(stored, wanted, series.trainer_settings, job.sites)):
        on_event(Warned(warnings[0]))


def compare_configs(
    stored: Instructions,
    wanted: Instructions,
    settings: Mapping[str, Any] | None = None,
    sites: Sequence[str] = (),
) -> Iterator[str]:
    """Yield a warning for each config that differs. Raises UsageError for another number.

    ``settings`` override both configs, so an app that draws a new seed at every start can resume.
    """
    for number in range(1, len(wanted.train) + 1):
        for kind in (TRAIN, EVALUATE):
            kept = with_settings(stored.config(kind, number) or {}, settings or {})
            new = with_settings(wanted.config(kind, number) or {}, settings or {})
            if spell_config(kept) == spell_config(new):
                continue
            is_added = number > len(stored.train)
            rule = "added rounds repeat the last one" if is_added else "the trial keeps its own"
            message = (
                f"the app's {kind} config for round {number} is {spell_config(new) or 'empty'}, "
                f"but {rule}: {spell_config(kept) or 'empty'}. Set the values that differ in "
                "spec.trainerSettings of the trial's series.yaml, or start again with --overwrite"
            )
            # Earlier releases gave the ServerApp other IDs than the sites have.
            has_old_ids = _names_nodes(new, sites) and not _names_nodes(kept, sites)
            is_harmless = has_old_ids or (is_added and kind == EVALUATE)
            if not is_harmless and _without_text(kept) != _without_text(new):
                raise UsageError(f"{message}.")
            yield message


def _names_nodes(config: Config, sites: Sequence[str]) -> bool:
    spelled = spell_config(config)
    return any(str(node_id(site)) in spelled for site in sites)


def _without_text(config: Config) -> str:
    """Text may differ at every start, such as a folder that is named after the time."""
    others = {name: value for name, value in config.items() if not isinstance(value, str)}
    return spell_config(others)
