"""Compare the settings that change a site's model: reject a proven minority, and else warn."""

from __future__ import annotations

import math
import operator
from collections import Counter
from typing import TYPE_CHECKING

from gradsharding._coordinator.rounds.checks.agreement import outvoted
from gradsharding._coordinator.rounds.reading.collected import Rejection, Update
from gradsharding._coordinator.rounds.reading.samples import STRUCT_CODES, read_values
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode
from gradsharding.formats import quoted
from gradsharding.formats.header import listed
from gradsharding.formats.metadata import preparation
from gradsharding.formats.metadata.loaders import kohya_settings, setting_text
from gradsharding.formats.model_config import POOLING

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator, Mapping, Sequence

    from gradsharding._coordinator.rounds.reading.update_reader import UpdateReader
    from gradsharding.formats import TensorEntry, UpdateHeader

Settings = tuple[tuple[str, str], ...]
"""The name and value of each setting."""

SAMPLED_ALPHAS = 4
"""An adapter has an alpha for each of hundreds of layers, and each takes a request to read."""

_MARKS = {
    preparation.LABELS: "label names differ: {}. Unless they are synonyms, use one id2label",
    preparation.VOCABULARY: "tokenizers differ: {}. Use one, so that token IDs mean the same",
    preparation.CHAT_TEMPLATE: "chat templates differ: {}. Use one for training and serving",
    preparation.COUNT_UNIT: "weights count different things: {}. Pass num_examples in one unit",
}
_OTHER_TOKENIZER = (
    "its tokenizer has another vocabulary than most updates', so its token IDs mean something "
    "else: load the model's own tokenizer"
)
_OTHER_UNIT = (
    "its num_examples counts another unit than most updates' (texts or packed sequences), so it "
    "would get the wrong weight: pass num_examples to federate, in the other sites' unit"
)
_RECORDED = (*_MARKS, preparation.BASE_VOCABULARY)
_MAX_VALUES = 3
_MAX_SITES = 10

_ALPHA = ".alpha"
_FACTORS = (".lora_down.weight", ".lora_A.weight", ".hada_w1_b", ".lokr_w2_b")
"""A matrix of LoRA, LoHa or LoKr. Without one, a tensor named ``alpha`` is an ordinary weight."""
_ROUNDING = 0.01
"""One alpha in BF16 and in F32 differs by less than this share, and so does a delta from it."""


def read_settings(header: UpdateHeader, reader: UpdateReader, max_alphas: int | None) -> Settings:
    """Read an update's settings from its metadata and its alphas. Raises what ``reader`` raises."""
    settings = kohya_settings(header.metadata)
    settings |= {key: header.metadata[key][:80] for key in _RECORDED if key in header.metadata}
    if pooling := header.metadata.get(POOLING):
        settings["pooling"] = setting_text(pooling)
    for tensor in _alphas(header.tensors)[:max_alphas]:
        if tensor.dtype in STRUCT_CODES and tensor.name not in header.encodings:
            (alpha,) = read_values(header, reader, tensor)
            settings[tensor.name] = setting_text(alpha)
    return tuple(settings.items())


def _alphas(tensors: Sequence[TensorEntry]) -> list[TensorEntry]:
    """List the scales of an adapter's layers, starting with one for each rank and kernel size."""
    scalars = [tensor for tensor in tensors if tensor.name.endswith(_ALPHA)]
    shapes = {tensor.name: tensor.shape for tensor in tensors} if scalars else {}
    seen: Counter[tuple[int, ...]] = Counter()
    ranked = []
    for tensor in sorted(scalars):
        layer = tensor.name.removesuffix(_ALPHA)
        shape = next((shapes[layer + end] for end in _FACTORS if layer + end in shapes), None)
        if shape is not None and math.prod(tensor.shape) == 1:
            kind = shape[:1] + shape[2:]
            seen[kind] += 1
            ranked.append((seen[kind], tensor))
    return [tensor for _, tensor in sorted(ranked)]


def reject_other_settings(updates: Sequence[Update], *, weighs_counts: bool) -> list[Rejection]:
    """Reject a minority with another alpha, vocabulary or unit of counting. A tie only warns."""
    by_name: dict[str, dict[str, str]] = {}
    for update in updates:
        for name, value in update.settings:
            by_name.setdefault(name, {})[update.key] = value
    vocabularies = by_name.get(preparation.BASE_VOCABULARY, {})
    reasons = dict.fromkeys(outvoted(vocabularies, operator.ne), _OTHER_TOKENIZER)
    if weighs_counts:  # the first word is the unit, and the rest a length that may differ
        marks = by_name.get(preparation.COUNT_UNIT, {})
        units = {key: mark.partition(" ")[0] for key, mark in marks.items()}
        reasons |= dict.fromkeys(outvoted(units, operator.ne), _OTHER_UNIT)
    for name, values in by_name.items():
        if name.endswith(_ALPHA):
            reason = f"its {quoted(name)} differs from most updates': train with the same alpha"
            reasons |= dict.fromkeys(outvoted(values, lambda *pair: not _agree(*pair)), reason)
    return [
        Rejection(update.key, update.etag, reasons[update.key])
        for update in updates
        if update.key in reasons
    ]


def mark_warnings(sites: Mapping[str, Settings], *, weighs_counts: bool) -> Iterator[ModelWarning]:
    """Name the sites that prepare their data differently. A majority has nothing to fix."""
    for key, message in _MARKS.items():
        groups: dict[str, list[str]] = {}
        for site, settings in sites.items():
            if value := dict(settings).get(key):
                groups.setdefault(value, []).append(site)
        if len(groups) < 2 or (key == preparation.COUNT_UNIT and not weighs_counts):
            continue
        half = sum(map(len, groups.values())) / 2
        values = [
            f"{quoted(value)} at {'most sites' if len(names) > half else listed(names, _MAX_SITES)}"
            for value, names in sorted(groups.items(), key=lambda group: -len(group[1]))
        ]
        found = message.format("; ".join(values[:_MAX_VALUES]))
        minority = [name for names in groups.values() if len(names) <= half for name in names]
        own = message.format("this site's is not that of a majority")
        yield ModelWarning(
            WarningCode.CONFIG_MISMATCH,
            f"the sites' {found}",
            members=minority,
            own_message=f"the sites' {own}",
        )


def settings_warnings(sites: Iterable[tuple[str, Settings]]) -> Iterator[ModelWarning]:
    """Name the first setting in which two sites differ, given each site's name and settings."""
    first: dict[str, tuple[str, str]] = {}
    for site, settings in sites:
        for name, value in settings:
            first_site, expected = first.setdefault(name, (site, value))
            if name not in _RECORDED and not _agree(value, expected):
                yield ModelWarning(
                    WarningCode.CONFIG_MISMATCH,
                    f"{quoted(name)} is {quoted(expected)} in {quoted(first_site)}, but "
                    f"{quoted(value)} in {quoted(site)}. The output can have only one value, so "
                    "it may not work as they were trained: train all with the same setting",
                    members=(first_site, site),
                    own_message=f"{quoted(name)} differs between this site and another, but the "
                    "output can have only one value: ask the coordinator which one to train with",
                )
                return


def _agree(value: str, other: str) -> bool:
    try:
        return value == other or math.isclose(
            float(value), float(other), rel_tol=_ROUNDING, abs_tol=_ROUNDING
        )
    except ValueError:
        return False
