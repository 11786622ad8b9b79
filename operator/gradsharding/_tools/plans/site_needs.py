"""Describe what a series takes of each site, for ``plan``."""

from dataclasses import asdict

from gradsharding._coordinator.planning.estimates.traffic import sampled_download
from gradsharding._coordinator.planning.inputs.participant import UpdateObject
from gradsharding._coordinator.rounds.reading.update_reader import UpdateReader
from gradsharding._shared.store import Bucket
from gradsharding._site.federation.lineage import MAX_ROUNDS
from gradsharding._site.needs import SeriesKind, site_needs
from gradsharding._tools.plans.plan_document import Recommendation, StorageSection
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ObjectGone, RoundFailed, UpdateError
from gradsharding.formats import MODEL_HEADER_LIMIT, UpdateHeader
from gradsharding.formats.selection import TensorPatterns


class UnplannedRound(RoundFailed):
    """A round has no update to plan with, but its model shows what sites or functions need.

    Attributes:
        site: The result of ``describe_site``.
        waiting_hour: The fields of the series' ``WaitingCost``.
        recommended: The ``change`` of the round's ``SizeAdvice``.
        storage: The result of ``series_storage``.
    """

    def __init__(
        self,
        failure: RoundFailed,
        site: dict[str, int] | None = None,
        waiting_hour: dict[str, float] | None = None,
        recommended: Recommendation | None = None,
        storage: StorageSection | None = None,
    ) -> None:
        super().__init__(failure.reason, failure.message)
        self.site = site
        self.waiting_hour = waiting_hour
        self.recommended = recommended
        self.storage = storage


def describe_site(
    series: SeriesSpec, spec: RoundSpec, output: Bucket, output_bytes: int | None = None
) -> dict[str, int] | None:
    """Return a site's disk space and traffic, from the model that the round starts from.

    Without a single-file model, ``output_bytes`` is taken for its size. Without that either, the
    result is None. If sampled sites miss patches, ``download`` is their mean in a long series, and
    ``patch`` is the size of one. Raises StoreError.
    """
    model_bytes = output_bytes
    tensors = None
    if (found := read_model(spec, output)) is not None:
        model_bytes, header = found
        tensors = [tensor[:3] for tensor in header.tensors]
    if model_bytes is None:
        return None
    needs = site_needs(model_bytes, tensors, series_kind(series, spec), rounds=series.rounds)
    return asdict(needs) | _missed_patches(series, needs.download, model_bytes)


def series_kind(series: SeriesSpec, spec: RoundSpec) -> SeriesKind:
    """Return the settings that decide what a site keeps and sends."""
    selection = TensorPatterns()
    if (patterns := spec.updates.tensors) is not None:
        selection = TensorPatterns(patterns.include, patterns.exclude)
    return SeriesKind(
        compression=series.compression,
        is_late=series.late_updates is not None,
        is_secure=series.secure is not None,
        selection=selection,
        buffers=spec.aggregation.buffers,
        has_base=spec.aggregation.base is not None,
    )


def _missed_patches(series: SeriesSpec, patch: int, model: int) -> dict[str, int]:
    """Return the fields that differ for a site that trains only in some compressed rounds."""
    sites = len(series.trainer_names)
    if series.compression is None or series.sampling is None or series.sampling.count >= sites:
        return {}
    max_patches = MAX_ROUNDS
    if series.retention and series.retention.rounds:  # a patch is deleted with its model
        max_patches = min(max_patches, series.retention.rounds)
    download = sampled_download(patch, model, series.sampling.count / sites, max_patches)
    return {"download": download, "patch": patch}


def read_model(spec: RoundSpec, output: Bucket) -> tuple[int, UpdateHeader] | None:
    """Return the size and header of the round's model, if that is one valid file."""
    model = spec.aggregation.base or spec.updates.model
    if model is None or not model.key.endswith(".safetensors"):
        return None
    info = output.stat(model.key)
    if info is None:
        return None
    reader = UpdateReader(output, [UpdateObject(info.key, info.etag, info.version_id)])
    try:
        return info.size, reader.header(0, info.size, MODEL_HEADER_LIMIT)
    except ObjectGone, UpdateError:  # the plan itself reports what is wrong with the model
        return None
