"""Check an update against the model of a series before it is sent.

An update is rejected only if the round would certainly reject it, and with the round's reason.
Other differences are warnings, because the round decides them by a vote among all updates.
"""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding._site.transport.connection.operations import read, read_range
from gradsharding.api.pointer import Validation
from gradsharding.errors import ModelWarning, StoreError, UpdateError
from gradsharding.errors.reason import WarningCode
from gradsharding.formats import FRONT_BYTES, MODEL_HEADER_LIMIT, model_config, quoted, safetensors
from gradsharding.formats.differences import difference, lacking, unrelated
from gradsharding.formats.metadata.content import is_marked_deltas, marked_content, wrong_content
from gradsharding.formats.metadata.num_examples import (
    NUM_EXAMPLES_OBJECT_METADATA,
    PLAN_TAG,
    read_num_examples,
)
from gradsharding.formats.metadata.preparation import without_local_labels
from gradsharding.formats.selection import TensorPatterns, check_selected
from gradsharding.formats.tensor_roles import quantized
from gradsharding_reducer.task import DELTAS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from gradsharding._site.transport.connection.access import Access
    from gradsharding.api.pointer import Model, Pointer
    from gradsharding.formats import UpdateHeader


def read_model_header(store: Access, model: Model) -> UpdateHeader | None:
    """Read the header of a pointer's model. Returns None if it is unreadable or was replaced."""

    def front(length: int) -> bytes:
        response = read_range(store.other(model.bucket), model.key, 0, length, model.etag)
        if response.etag != model.etag:
            raise UpdateError("the model does not match the pointer")
        return response.body

    if not model.key.endswith(".safetensors") or not model.bytes:
        return None
    try:
        first = front(min(FRONT_BYTES, model.bytes))
        length = safetensors.header_length(first, model.bytes, MODEL_HEADER_LIMIT)
        header = first[:length] if length <= len(first) else front(length)
        return safetensors.parse(header, model.bytes)
    except StoreError, UpdateError:
        return None


def check_config(
    update: UpdateHeader,
    pointer: Pointer,
    model: UpdateHeader | None,
    read_files: Callable[[], dict[str, bytes]],
) -> list[ModelWarning]:
    """Compare an update's config with the model's, and return warnings. Raises UpdateError."""
    if model is None:
        return []
    rules = pointer.validation or Validation()
    selected = TensorPatterns(rules.include, rules.exclude).of(update.tensors)
    try:
        own = model_config.marked_meaning(without_local_labels(update.metadata, selected)) or {}
        expected = model_config.marked_meaning(model.metadata) or {}
        expected |= model_config.meaning_with_order(read_files()) if own else {}
    except StoreError, UpdateError:
        return []
    is_secure = pointer.roster is not None  # so the round sees no config
    if (is_secure or rules.checks_model) and (reason := model_config.misfit(own, expected)):
        effect = "cannot use" if is_secure else "would reject"
        raise UpdateError(
            f"round {pointer.round} {effect} the update: {reason}, the value in the model's "
            "config: train with that config"
        )
    if differs := model_config.difference(own, expected):
        message = (
            f"compared with the model of round {pointer.round}, {differs}. The round may reject "
            "the update, or its output may not fit that config: train with the model's config"
        )
        return [ModelWarning(WarningCode.CONFIG_MISMATCH, message)]
    return []


def read_config_files(pointer: Pointer, store: Access) -> dict[str, bytes]:
    """Read the config files that the round reads, which the pointer lists.

    The files next to a later model are only copies, which a corrected config has outdated.
    """
    assert pointer.model is not None
    folder = pointer.model.key[: pointer.model.key.rfind("/") + 1]
    return {
        name: read(store.other(pointer.model.bucket), folder + name, model_config.MAX_CONFIG_BYTES)
        for name in model_config.CONFIG_FILES
        if name in pointer.config
    }


def check_against_model(
    update: UpdateHeader,
    pointer: Pointer,
    model: UpdateHeader | None,
    *,
    num_examples: int | None,
    has_names: bool,
) -> list[ModelWarning]:
    """Apply the rules of the pointer's round to an update, and return warnings.

    Args:
        update: The update's logical header.
        pointer: The pointer of the collecting round.
        model: The header of the pointer's model, or None if it has none or it is unreadable.
        num_examples: The weight that is uploaded with the file.
        has_names: Whether the update's format names its tensors; ``.npy`` does not.

    Raises:
        UpdateError: The round would reject the update.
    """
    if pointer.validation is not None:
        try:
            _validate(update, pointer, pointer.validation, model, num_examples, has_names=has_names)
        except UpdateError as error:
            if pointer.model is None or model is not None:
                raise UpdateError(
                    f"round {pointer.round} would reject the update: {error}"
                ) from None
            message = f"round {pointer.round} will probably reject the update: {error}"
            return [ModelWarning(WarningCode.MODEL_MISMATCH, message)]
    return list(_warnings(update, pointer, model))


def _validate(
    update: UpdateHeader,
    pointer: Pointer,
    rules: Validation,
    model: UpdateHeader | None,
    num_examples: int | None,
    *,
    has_names: bool,
) -> None:
    """Raise UpdateError with the reason that the round would give."""
    patterns = TensorPatterns(rules.include, rules.exclude)
    tensors = patterns.of(update.tensors)
    if rules.include or rules.exclude:
        check_selected(tensors)
    if rules.max_num_examples is not None:
        given = {} if num_examples is None else {NUM_EXAMPLES_OBJECT_METADATA: str(num_examples)}
        plan = None if model is None else model.metadata.get(PLAN_TAG)
        read_num_examples(update.metadata, given, max_count=rules.max_num_examples, model_plan=plan)
    wrong = _wrong_content(update, pointer)
    model_config.marked_meaning(update.metadata)
    if not rules.checks_model:
        return
    if model is not None and not rules.has_base and has_names:
        names = {tensor.name for tensor in model.tensors}
        reason = unrelated([tensor.name for tensor in tensors], names)
        if pointer.content != DELTAS and not _follows_deltas(rules, model):
            reason = reason or lacking(tensors, patterns.of(model.tensors))
        if reason:
            raise UpdateError(reason)
    if not _follows_deltas(rules, model) and wrong:
        raise UpdateError(wrong)
    if model is not None and rules.has_base and (differs := _difference(update, model, patterns)):
        raise UpdateError(f"compared with the base, {differs}")


def _warnings(
    update: UpdateHeader, pointer: Pointer, model: UpdateHeader | None
) -> Iterator[ModelWarning]:
    rules = pointer.validation or Validation()
    reason = _wrong_content(update, pointer)
    if reason and not _follows_deltas(rules, model):
        yield ModelWarning(
            WarningCode.MIXED_CONTENT, f"round {pointer.round} may reject the update: {reason}"
        )
    if model is None:
        return
    patterns = TensorPatterns(rules.include, rules.exclude)
    if differs := _difference(update, model, patterns):
        yield ModelWarning(
            WarningCode.MODEL_MISMATCH,
            f"compared with the model of round {pointer.round}, {differs}. The round may reject "
            "the update, or its output may not replace that model: save the same tensors as the "
            "model has",
        )


def _wrong_content(update: UpdateHeader, pointer: Pointer) -> str | None:
    """Where rounds take only deltas, ``content`` describes the files before their conversion."""
    content = marked_content(update.metadata)
    if not pointer.takes_marked_deltas:
        return wrong_content(content, pointer.content)
    if content is None:
        # These are the round's own words, which are part of a stored plan's digest.
        return (
            "it is not marked as Deltas, which a round with compression or late updates requires: "
            "save it with as_delta"
        )
    return wrong_content(content, DELTAS)


def _follows_deltas(rules: Validation, model: UpdateHeader | None) -> bool:
    """Check whether the series outputs means of deltas, so that the updates decide the content."""
    return not rules.has_base and model is not None and is_marked_deltas(model.metadata)


def _difference(update: UpdateHeader, model: UpdateHeader, patterns: TensorPatterns) -> str | None:
    actual, expected = (
        [tensor[:3] for tensor in patterns.of(header.tensors)] for header in (update, model)
    )
    exact = quantized(tensor[:3] for tensor in model.tensors)
    differs = difference(actual, expected, exact)
    if not differs and (names := [*filter(patterns.takes, exact & update.encodings.keys())]):
        return (
            f"tensor {quoted(min(names))} belongs to a quantized layer and cannot be encoded: "
            "save it as it is"
        )
    return differs
