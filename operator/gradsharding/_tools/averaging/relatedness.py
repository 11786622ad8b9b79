"""Check that the inputs belong together, by their configs, samples of values and tokenizers."""

from __future__ import annotations

import hashlib
import math
import re
from typing import TYPE_CHECKING

import numpy as np

from gradsharding._coordinator.rounds.checks.site_settings import Settings, settings_warnings
from gradsharding._shared.text import and_more
from gradsharding.errors import ModelWarning, UpdateError
from gradsharding.errors.reason import WarningCode
from gradsharding.formats import quoted
from gradsharding.formats.header import listed
from gradsharding.formats.metadata.content import CONTENT
from gradsharding.formats.metadata.pooling import POOLING_CONFIG, pooling_of
from gradsharding.formats.model_config import CONFIG_FILES
from gradsharding.formats.resemblance import MIN_ELEMENTS, resemblance
from gradsharding.formats.tensor_roles import quantized, statistics
from gradsharding.formats.vocabulary import TOKENIZER_FILES, Vocabulary, clashes, read_vocabulary
from gradsharding_reducer.task import DELTAS, WEIGHTS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence

    from numpy.typing import NDArray

    from gradsharding._coordinator.rounds.reading.collected import Update
    from gradsharding._tools.averaging.stored_model import StoredModel

    Values = NDArray[np.float64]

STATE_WEIGHTS = 'pass --content Weights (in Python, content="Weights")'

_SAMPLED_TENSORS = 8
_RANDOM_FACTOR = re.compile(r"(^|\.)(lora_[Aa]|lora[._]down|lora_embedding_B)(\.|$)")
"""The factor of a LoRA pair that starts from random values. The other starts from zero."""
_COUNTER = re.compile(r"(^|[._/])(count(er)?s?|steps?|num|iterations?|tokens_per)(_[^./]*)?$")
_CACHED_MODEL = re.compile(r"models--(?:[^/]*--)?([^/]+)/snapshots/[^/]+$")
_MIN_DISTINCT_VALUES = 100
"""A delta does not resemble its base in this many different values by chance."""

_OPAQUE = re.compile(r".*\.(model|spm|tiktoken)")
"""Vocabularies that only their own library reads. They are compared byte by byte."""


def check_related(
    model_of: Callable[[Update], StoredModel],
    updates: Sequence[Update],
    base: Update | None,
    content: str | None,
) -> list[ModelWarning]:
    """Warn if the inputs may not belong together. Raises UpdateError if they certainly do not.

    ``content`` is what the inputs are known to hold. Without it, a base takes them for deltas.
    """
    models = [model_of(update) for update in (updates if base is None else (base, *updates))]
    warnings = _check_tokenizers(models) + _adapter_base_warnings(models)
    warnings += settings_warnings((model.name, _pooling(model)) for model in models)
    warnings += _index_warnings(models[-len(updates) :])
    unmarked = [update for update in updates if update.content is None]
    if base is None or content == WEIGHTS:
        # A delta has none of the random values that its adapter started from.
        if all(update.content != DELTAS for update in updates):
            _check_starts(models)
    elif content is None and unmarked:
        _check_deltas([model_of(update) for update in unmarked], models[0])
        warnings.append(_unmarked_warning([update.key for update in unmarked]))
    return warnings


def _index_warnings(models: Sequence[StoredModel]) -> list[ModelWarning]:
    """Warn if integer arrays differ in their first block. The mean of two indices is a third."""
    first, *others = models
    packed = quantized(tensor[:3] for tensor in first.header.tensors)  # the fold compares these
    arrays = [
        tensor
        for tensor in first.header.tensors
        if tensor.dtype.startswith(("I", "U"))
        and math.prod(tensor.shape) > 1
        and tensor.name not in packed
        and not _COUNTER.search(tensor.name)
    ]
    differing: set[str] = set()
    for model in others if arrays else ():
        own = model.tensors()
        for tensor in arrays:
            is_open = tensor.name in own and tensor.name not in differing
            if is_open and next(model.blocks(own[tensor.name])) != next(first.blocks(tensor)):
                differing.add(tensor.name)
    message = (
        f"the inputs differ in the integer arrays {listed(sorted(differing))}, which are combined "
        "as numbers. If they hold indices or IDs, the result is wrong: save the weights from "
        "which they were derived, as VB-LoRA does without save_only_topk_weights"
    )
    return [ModelWarning(WarningCode.UNRELATED_MODELS, message)] if differing else []


def _pooling(model: StoredModel) -> Settings:
    names = sorted(filter(POOLING_CONFIG.fullmatch, model.files))
    pooling = pooling_of(model.file(names[0])) if names else ""
    return (("pooling", pooling),) if pooling else ()


def _unmarked_warning(keys: Sequence[str]) -> ModelWarning:
    more = and_more(len(keys) - 1)
    return ModelWarning(
        WarningCode.MIXED_CONTENT,
        "inputs without the metadata key gradsharding.content are added to the base as deltas "
        f"({keys[0]}{more}). If they hold whole models, the result is wrong: {STATE_WEIGHTS}",
    )


def _adapter_base_warnings(models: Sequence[StoredModel]) -> list[ModelWarning]:
    """Warn if adapters name different base models. One model can have several names."""
    names: dict[str, str] = {}
    revisions: dict[str, str] = {}
    for model in models:
        config = model.document("adapter_config.json")
        base = config.get("base_model_name_or_path")
        revision = config.get("revision")
        if isinstance(base, str) and base:
            names.setdefault(_model_name(base), f"{quoted(base)} in {model.name}")
        if isinstance(revision, str) and revision not in ("", "main"):
            revisions.setdefault(revision, f"revision {quoted(revision)} in {model.name}")
    differing = names if len(names) > 1 else revisions
    if len(differing) < 2:
        return []
    first, second, *_ = differing.values()
    message = (
        f"the adapters name different base models: {first}, but {second}. Unless these are the "
        "same model, the average fits neither"
    )
    return [ModelWarning(WarningCode.UNRELATED_MODELS, message)]


def _model_name(path: str) -> str:
    """Reduce a Hub ID, a local copy and a snapshot in the Hub's cache to the same name."""
    path = path.replace("\\", "/").rstrip("/")
    cached = _CACHED_MODEL.search(path)
    return (cached[1] if cached else path.rpartition("/")[2]).lower()


def _check_starts(models: Sequence[StoredModel]) -> None:
    """Raise UpdateError if LoRA adapters did not start from the same random values.

    Training keeps much of the random factor, so it correlates between adapters from one start.
    """
    first, *others = models
    expected = _samples(first, [name for name in first.tensors() if _RANDOM_FACTOR.search(name)])
    for model in others if expected else ():
        pairs = list(_paired(model, expected))
        if not pairs:
            continue
        ours, theirs = (np.concatenate(side) for side in zip(*pairs, strict=True))
        with np.errstate(all="ignore"):  # NaN raises nothing here; the fold reports it
            cosine = ours @ theirs / (np.linalg.norm(ours) * np.linalg.norm(theirs))
        # Between independent factors, the cosine has a standard deviation of 1 / sqrt(size).
        if cosine < min(0.5, max(0.1, 4 / math.sqrt(ours.size))):
            raise UpdateError(
                f"the adapters {first.name} and {model.name} started from different random values "
                f"(the cosine similarity of their A matrices is {cosine:.2f}), so their average is "
                "far from that of the models: merge each adapter into its base model and average "
                "those, or train all adapters from one initial adapter"
            )


def evident_content(models: Sequence[StoredModel], base: StoredModel) -> str | None:
    """Return what all inputs hold, if their marks or their resemblance to the base prove it."""
    marks = {model.header.metadata.get(CONTENT) for model in models}
    if marks == {DELTAS}:
        return DELTAS
    unmarked = [model for model in models if CONTENT not in model.header.metadata]
    if DELTAS not in marks and len(list(_resembling(unmarked, base))) == len(unmarked):
        return WEIGHTS
    return None


def _check_deltas(models: Sequence[StoredModel], base: StoredModel) -> None:
    """Raise UpdateError if one of these unmarked inputs holds weights."""
    if model := next(_resembling(models, base), None):
        raise UpdateError(
            f"{model.name}: it holds a whole model, with values close to those of the base "
            f"{base.name}, but with a base the inputs are taken for deltas. If all are whole "
            f"models, {STATE_WEIGHTS}"
        )


def _resembling(models: Sequence[StoredModel], base: StoredModel) -> Iterator[StoredModel]:
    """Yield the inputs that are too close to the base to be deltas.

    File names prove nothing: some projects publish deltas as complete model folders.
    """
    # Deltas hold the scales of quantized weights as plain values.
    plain = quantized(tensor[:3] for tensor in base.header.tensors)
    skipped = statistics(base.tensors()).union(plain)
    tensors = [tensor for tensor in base.tensors().values() if tensor.name not in skipped]
    # One counter could outweigh all weights, and its delta may well equal its value.
    large = [tensor for tensor in tensors if math.prod(tensor.shape) >= MIN_ELEMENTS]
    expected = _samples(base, [tensor.name for tensor in large or tensors])
    is_varied = sum(np.unique(sample).size for sample in expected.values()) >= _MIN_DISTINCT_VALUES
    for model in models:
        if not is_varied and model.files.keys().isdisjoint(CONFIG_FILES):
            continue
        pairs = [(own.tolist(), start.tolist()) for own, start in _paired(model, expected)]
        if resemblance(pairs) == WEIGHTS:
            yield model


def _samples(model: StoredModel, names: Sequence[str]) -> dict[str, Values]:
    """Sample tensors from all over the model, except those that are zero or not floating-point."""
    tensors = model.tensors()
    floating = [name for name in names if "F" in tensors[name].dtype]
    step = max(1, math.ceil(len(floating) / _SAMPLED_TENSORS))
    samples = {name: model.sample(tensors[name]) for name in floating[::step]}
    return {name: values for name, values in samples.items() if values.any()}


def _paired(model: StoredModel, expected: Mapping[str, Values]) -> Iterator[tuple[Values, Values]]:
    for tensor in model.header.tensors:
        if tensor.name in expected:
            values = model.sample(tensor)
            if values.size == expected[tensor.name].size:
                yield values, expected[tensor.name]


def is_tokenizer_file(name: str) -> bool:
    """Check whether ``_check_tokenizers`` reads a file of this name."""
    return name in TOKENIZER_FILES or _OPAQUE.fullmatch(name) is not None


def _check_tokenizers(models: Sequence[StoredModel]) -> list[ModelWarning]:
    """Return a warning if the tokenizers may differ. Raises UpdateError if an ID has two meanings."""
    # Parsing takes ten times a file's size in memory, and most inputs have identical files.
    distinct: dict[frozenset[tuple[str, bytes]], StoredModel] = {}
    for model in models:
        if digests := _digests(model, filter(is_tokenizer_file, model.files)):
            distinct.setdefault(frozenset(digests.items()), model)
    if len(distinct) < 2:
        return []
    # A first input with only a tokenizer_config.json would hide differences among the others.
    first, *others = sorted(
        distinct.values(), key=lambda ranked: "tokenizer.json" not in ranked.files
    )
    expected = read_vocabulary(first.file)
    doubts = []
    for model in others:
        if doubt := _compare(model, read_vocabulary(model.file), first, expected):
            doubts.append(
                f"the tokenizer of {model.name} differs from that of {first.name}: {doubt}"
            )
        if not expected.tokens:
            first = model
            expected = read_vocabulary(model.file)
    advice = "If the models were trained with different tokenizers, their average is wrong"
    return [ModelWarning(WarningCode.UNRELATED_MODELS, f"{text}. {advice}") for text in doubts[:1]]


def _compare(
    model: StoredModel, found: Vocabulary, first: StoredModel, expected: Vocabulary
) -> str | None:
    """Describe a difference that may be harmless. Raises UpdateError for one that is not."""
    # An adapter may have no embedding, and so no rows that a conflict would mix.
    rows = max((size for tensor in model.header.tensors for size in tensor.shape), default=0)
    doubt = None
    for clash in clashes(found.tokens, expected.tokens):
        meaning = f"token {clash.number} is {quoted(clash.own)}"
        if clash.number < rows and not clash.renames_placeholder:
            raise UpdateError(
                f"{model.name}: {meaning} in its tokenizer, but {quoted(clash.expected)} in that of "
                f"{first.name}, so the average would mix the weights of different tokens: train all "
                "models with the same tokenizer"
            )
        doubt = doubt or f"{meaning} instead of {quoted(clash.expected)}"
    if doubt:
        return doubt
    if found.is_complete and expected.is_complete:
        if unshared := found.tokens.keys() ^ expected.tokens.keys():
            number = min(unshared)
            token = found.tokens.get(number) or expected.tokens.get(number, "")
            return f"only one has token {number}, {quoted(token)}"
        if "tokenizer.json" in model.files and "tokenizer.json" in first.files:
            return None  # loaders prefer it to the other files
    names = sorted(filter(_OPAQUE.fullmatch, model.files.keys() & first.files.keys()))
    own = _digests(model, names)
    other = _digests(first, names)
    return next(
        (f"{quoted(name)} has other content" for name in names if own[name] != other[name]), None
    )


def _digests(model: StoredModel, names: Iterable[str]) -> dict[str, bytes]:
    return {name: hashlib.sha256(model.file(name)).digest() for name in names}
