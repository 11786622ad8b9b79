"""Forecast the bytes that rounds leave in the store, for ``plan``, ``init`` and trials.

Manifests, evaluations and the best model that outlives its round are left out.
"""

from collections.abc import Sequence
from typing import NamedTuple

from gradsharding._coordinator.planning.estimates.traffic import planned_bytes
from gradsharding._coordinator.planning.inputs.layout import Selection, TensorLayout
from gradsharding._coordinator.planning.outputs.base_model import keeps_residual, state_layout
from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.platforms.aws_lambda.prices import storage_usd
from gradsharding._coordinator.rounds.collection.config_files import config_bytes
from gradsharding._shared.store import Bucket
from gradsharding._site.needs import site_needs
from gradsharding._tools.plans.plan_document import StorageSection
from gradsharding._tools.plans.site_needs import read_model, series_kind
from gradsharding.api.series import RetentionSpec, SeriesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.formats import TensorEntry
from gradsharding_reducer.task import RESIDUAL


class RoundBytes(NamedTuple):
    """The size of one update, of all that a round writes, and of its model with the config."""

    update: int
    output: int
    model: int


def assumed_sizes(series: SeriesSpec, tensors: Sequence[TensorEntry], config: int) -> RoundBytes:
    """Return the sizes of a round whose sites keep the dtypes of a model with these tensors."""
    spec = series.round(series.first_round, None)
    kinds = [tensor[:3] for tensor in tensors]
    whole = TensorLayout.of(kinds)
    needs = site_needs(whole.size, kinds, series_kind(series, spec))
    layout = whole.taking(Selection.asked(spec))
    vectors = set(spec.state_keys(""))
    written = needs.download
    if series.compression is not None:
        written += whole.size  # the download is only the patch
        if not keeps_residual(series.compression.lower(), layout):
            vectors.discard(RESIDUAL)
    written += len(vectors) * state_layout(layout).size
    return RoundBytes(needs.upload, written + config, whole.size + config)


def stored_sizes(series: SeriesSpec, spec: RoundSpec, output: Bucket) -> RoundBytes | None:
    """Return the ``assumed_sizes`` for a round's model, if it has one. Raises StoreError."""
    found = read_model(spec, output)
    if found is None:
        return None
    _, header = found
    return assumed_sizes(series, header.tensors, config_bytes(output, spec))


def planned_storage(plan: Plan, updates: int, config: int) -> StorageSection:
    """Describe what a planned round stores, with this many updates and bytes of config files."""
    written = sum(sum(output.sizes) for output in plan.outputs)
    return _round_storage(updates, planned_bytes(plan).upload, written + config)


def _round_storage(updates: int, update_bytes: int, output_bytes: int) -> StorageSection:
    total = updates * update_bytes + output_bytes
    return {
        "update_bytes": update_bytes,
        "output_bytes": output_bytes,
        "updates": updates,
        "round_bytes": total,
        "usd_per_month": round(storage_usd(total), 8),
    }


def series_storage(
    series: SeriesSpec, sizes: RoundBytes, rounds: int | None = None
) -> StorageSection:
    """Describe what a series stores after ``rounds``, by default all, if every site delivers.

    There are no totals if the spec does not limit the number of sites.
    """
    sites = _sites_per_round(series)
    if sites is None:
        return {"update_bytes": sizes.update, "output_bytes": sizes.output}
    rounds = series.rounds if rounds is None else rounds
    retention = series.retention or RetentionSpec()
    with_output = min(rounds, retention.rounds or rounds)
    with_updates = with_output if retention.updates is None else retention.updates
    if series.late_updates is not None:  # a prefix stays while a kept round may have used it
        with_updates += series.late_updates.max_staleness
    total = min(rounds, with_updates) * sites * sizes.update + with_output * sizes.output
    if series.initial_model is not None:
        total += sizes.model
    storage = _round_storage(sites, sizes.update, sizes.output)
    storage["rounds"] = rounds
    storage["series_bytes"] = total
    storage["usd_per_month"] = round(storage_usd(total), 8)
    return storage


def _sites_per_round(series: SeriesSpec) -> int | None:
    """Count the updates that arrive. A member's is stored even if it exceeds ``maxCount``."""
    if series.members is None:
        return series.round(series.first_round, None).updates.max_count
    sites = len(series.trainer_names)
    return sites if series.sampling is None else min(sites, series.sampling.count)
