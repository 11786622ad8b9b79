"""Copy the mark of a model's buffers into the settings of a new series."""

import math
from collections.abc import Collection, Sequence
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any

from gradsharding._coordinator.rounds.state.warnings import MAX_BUFFERS
from gradsharding._shared.documents.keys import SERIES_SUFFIX
from gradsharding._site.transport.connection.access import Access
from gradsharding._site.transport.connection.operations import read_if_exists
from gradsharding._tools.session.resources import read_series
from gradsharding.api.series_template import SeriesTemplate
from gradsharding.errors import ModelWarning, ResourceError, StoreRefused
from gradsharding.errors.reason import WarningCode
from gradsharding.formats import TensorEntry
from gradsharding.formats.header import listed
from gradsharding.formats.json_text import json_fields
from gradsharding.formats.metadata.buffers import exact_patterns, fit_spec, marked_buffers
from gradsharding.formats.metadata.encoding import MIN_ENCODED_ELEMENTS
from gradsharding.formats.selection import TensorPatterns
from gradsharding.formats.tensor_roles import statistics, unusual
from gradsharding.formats.unnamed import possible_statistics
from gradsharding_reducer.task import has_state

_MAX_DOCUMENT_BYTES = 4 << 20


def with_marked_buffers(
    settings: SeriesTemplate, tensors: Sequence[TensorEntry], mark: str
) -> tuple[SeriesTemplate, tuple[ModelWarning, ...]]:
    """Add the marked buffers, unless the user said that there are none. Warn of any left out."""
    takes = TensorPatterns(exclude=settings.exclude).takes
    names = [tensor.name for tensor in tensors]
    floats = [tensor for tensor in tensors if has_state(tensor.dtype) and takes(tensor.name)]
    sizes = {tensor.name: math.prod(tensor.shape) for tensor in floats}
    marked = frozenset() if settings.buffers == () else marked_buffers(mark, sizes)
    # A custom method may be meant to get buffers, as with control variates.
    if marked is None or settings.custom is not None:
        return settings, ()
    covered = statistics(names, settings.buffers or None).intersection(sizes)
    added = marked - covered
    # Rounds accept arrays without names only if the file says which are buffers, even if none are.
    is_unnamed = bool(possible_statistics({tensor.name: tensor.shape for tensor in floats}))
    if not (added or unusual(sizes) or is_unnamed):
        return settings, ()
    # Statistics travel uncompressed, or masked in wider words, and large buffers are often constant.
    is_costly = settings.compression is not None or settings.public_keys is not None
    left_out = {name for name in added if is_costly and sizes[name] >= MIN_ENCODED_ELEMENTS}
    if settings.buffers:
        patterns = (*settings.buffers, *exact_patterns(added - left_out, names))
    else:
        patterns = tuple(exact_patterns(covered | (added - left_out), names))
    if not fit_spec(patterns):
        return settings, (_warning(added, names, "too many"),) if added else ()
    warnings = (_warning(left_out, names, "large"),) if left_out else ()
    return replace(settings, buffers=patterns, knows_buffers=True), warnings


def may_have_buffers(settings: SeriesTemplate, file: Path, store: Access) -> bool:
    """Check that no series has begun with other buffers, as one of an earlier release may have."""
    with suppress(ResourceError):
        if file.is_file():
            series = read_series(file)
            return series.round(series.first_round, None).aggregation.buffers == settings.buffers
    pointer = read_document(store, settings.pointer_key)
    if not pointer:
        return True
    # Retention may have deleted the first round, but never that of the latest model.
    output_keys = (settings.model_key(1), _field(pointer, "model", "key"))
    records = (read_document(store, f"{key}{SERIES_SUFFIX}") for key in output_keys)
    recorded = (_field(record, "immutable", "template.aggregation.buffers") for record in records)
    return list(settings.buffers or ()) in recorded


def read_document(store: Access, key: str) -> dict[str, Any]:
    """Read a JSON object, if it exists. Without ListBucket, AWS denies requests for missing keys."""
    try:
        response = read_if_exists(store, key, f"read {key!r}", limit=_MAX_DOCUMENT_BYTES)
    except StoreRefused as error:
        if error.code != "AccessDenied":
            raise
        return {}
    return {} if response is None else json_fields(response.body)


def _field(document: dict[str, Any], section: str, name: str) -> object:
    fields = document.get(section)
    return fields.get(name) if isinstance(fields, dict) else None


def _warning(buffers: Collection[str], names: Sequence[str], cause: str) -> ModelWarning:
    return ModelWarning(
        WarningCode.BUFFERS_UNMATCHED,
        f"the buffers {listed(sorted(buffers))} are treated as parameters, because they are "
        f"{cause}. If training changes them, start again with --buffers for "
        f"{listed(exact_patterns(buffers, names), MAX_BUFFERS)}",
    )
