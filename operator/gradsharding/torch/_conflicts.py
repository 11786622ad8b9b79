"""Find why a file whose tensors fit a model would make it compute something else."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from gradsharding.formats import quoted
from gradsharding.formats.metadata.num_examples import OUTPUT_NUM_EXAMPLES
from gradsharding.formats.metadata.preparation import label_order
from gradsharding.formats.model_config import difference, marked_meaning, meaning_of
from gradsharding.model_files.reading import whole
from gradsharding.reason import WarningCode
from gradsharding.torch._blocks import split_part
from gradsharding.torch._libraries import CONFIG_FILE, adapter_meaning, head_mark, library_model
from gradsharding.torch._tensors import identity, reader_of
from gradsharding_reducer.task import DTYPES

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping
    from pathlib import Path

    import torch

    from gradsharding.model_files.locating import LocalModel
    from gradsharding.torch._naming import Naming
    from gradsharding.torch._tensors import Source
    from gradsharding.torch.state import State

_NOISE_SHARE = 0.5
"""Noise that moved two copies further apart than this share of their norm would ruin any model."""


def conflicts(
    path: Path, located: LocalModel, state: State, naming: Naming, found: Mapping[str, Source]
) -> Iterator[tuple[WarningCode, str]]:
    """Describe each difference in ties, labels or an adapter's config, with its remedy."""
    is_aggregate = OUTPUT_NUM_EXAMPLES in located.metadata
    if pair := _untied(found, state.tensors, is_aggregate=is_aggregate):
        cause = f"{path} has different values for {pair}, which the model ties, so one is lost"
        advice = "Untie them, as with tie_word_embeddings=False, or keep one in the file."
        yield WarningCode.PARTIAL_LOAD, f"{cause}. {advice}"
    labels = label_order(head_mark(state, {name: name for name in found}))
    if labels and (field := difference(labels, marked_meaning(located.metadata) or {})):
        advice = "so its classes are mixed up. Create the model with that id2label."
        yield WarningCode.CONFIG_MISMATCH, f"the model's {field}, the value of {path}, {advice}"
    ours = adapter_meaning(library_model(state)) if naming.is_adapter else {}
    if ours and (field := difference(ours, _adapter_meaning_of(located))):
        advice = (
            "so the adapter has a different effect. Create the model with the adapter's config."
        )
        yield WarningCode.CONFIG_MISMATCH, f"the model's {field}, the value of {path}, {advice}"


def _untied(
    found: Mapping[str, Source], targets: Mapping[str, torch.Tensor], *, is_aggregate: bool
) -> str | None:
    """Name two tensors that the model ties, but the file does not.

    This compares all parts instead of this rank's, so that every rank gets the same result.
    """
    first: dict[object, str] = {}
    pair = None
    squared_size = squared_gap = 0.0
    for name, source in found.items():
        other = first.setdefault(identity(targets[name]), name)
        if other == name:
            continue
        read, read_other = reader_of(source), reader_of(found[other])
        for part in split_part(whole(source.shape), DTYPES[source.dtype]):
            values = read(part)
            others = read_other(part).to(values.dtype)
            if not values.equal(others):
                pair = pair or f"{quoted(other)} and {quoted(name)}"
                # A diverged model has the same NaNs in both.
                values, others = (each.double().nan_to_num(0, 0, 0) for each in (values, others))
                squared_size += float(values.square().sum())
                squared_gap += float((values - others).square().sum())
    # A private round adds its own noise to each copy of a tied tensor.
    tolerance = _NOISE_SHARE**2 * squared_size if is_aggregate else 0
    return pair if squared_gap > tolerance else None


def _adapter_meaning_of(located: LocalModel) -> dict[str, Any]:
    config = next(iter(located.headers)).with_name(CONFIG_FILE)
    meaning = marked_meaning(located.metadata)
    if meaning is None and config.is_file():
        return meaning_of({CONFIG_FILE: config.read_bytes()})
    return meaning or {}
