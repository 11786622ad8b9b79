"""Check the part of a model that its PEFT adapter depends on, but does not contain.

Frozen weights must be the same at every site, so an update carries sketches of them for the round
to compare. The rest must not change, which a site can see by itself.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from gradsharding._site.model_files.left_out import warn
from gradsharding._site.model_files.writing import is_chosen
from gradsharding._site.pytorch.changes import changed_since, checksums, trainable_names
from gradsharding._site.pytorch.libraries import library_model
from gradsharding._site.pytorch.sketches import sample_of, sketch_of
from gradsharding._site.pytorch.state import ALL, innermost
from gradsharding._site.pytorch.tensors import identity
from gradsharding.errors import UpdateError
from gradsharding.errors.reason import WarningCode
from gradsharding.formats.header import listed
from gradsharding.formats.metadata import frozen

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    import torch

    from gradsharding._site.pytorch.naming import Naming
    from gradsharding._site.pytorch.state import State

_NOTES = "_gradsharding_frozen"
"""The module attribute with what was loaded and reported. It holds only built-in types, so it
survives ``deepcopy`` and ``torch.save``."""

_REPLACED = ("original_module", "token_adapter")
"""Where PEFT keeps weights that the adapter replaces. They may be random without harm."""


def note_adapter(state: State, naming: Naming, metadata: Mapping[str, str]) -> None:
    """Record what the checks below compare with, when an adapter's file is loaded."""
    notes = _notes(state)
    notes["mark"] = frozen.marked_frozen(metadata)
    # Earlier records stay: with overlap, a model is loaded between the training and the next save.
    recorded = notes.setdefault("checksums", {})
    recorded |= checksums(state.tensors, _may_train(state, naming) - recorded.keys())


def check_adapter(
    state: State, naming: Naming, include: Sequence[str], exclude: Sequence[str]
) -> dict[str, str]:
    """Check what a saved adapter lacks, and return the metadata with its sketches.

    Tensors that the patterns leave out are not sketched. With DTensors, all ranks must call this.
    """
    if not naming.is_adapter:
        return {}
    weights = _frozen_weights(state, naming, include or "*", exclude)
    sketches = {
        name: sketch
        for name in sample_of(weights)
        if (sketch := sketch_of(*weights[name])) is not None
    }
    # These two checks also work in a secure series, whose updates carry no sketches.
    if names := _drawn_at_random(state, weights):
        _warn_once(
            state,
            "frozen weights are in neither the base model's checkpoint nor the adapter, so each "
            f"process draws its own: {listed(names)}. {frozen.REMEDY}",
        )
    loaded = frozen.sketches_in(_notes(state).get("mark", ""))
    if names := frozen.differing(loaded, sketches):
        _warn_once(
            state,
            "this model has other frozen weights than the one from which the loaded adapter was "
            f"saved: {listed(names)}. {frozen.REMEDY}",
        )
    return frozen.frozen_mark(sketches)


def _frozen_weights(
    state: State, naming: Naming, include: Sequence[str], exclude: Sequence[str]
) -> dict[str, tuple[torch.nn.Module, torch.Tensor]]:
    """Find the base model's matrices that may be sketched, each with its layer."""
    library = library_model(state)
    assert library is not None
    layers = list(_layers(state))
    if any(vars(layer).get("merged_adapters") for _, layer in layers):
        return {}  # the base weights then hold this site's training
    # Another adapter may be personal, and is frozen while it is inactive.
    skipped = {*_REPLACED, *library.model.peft_config}
    found = {}
    withheld = set()
    for prefix, layer in layers:
        for attribute, weight in layer.named_parameters(recurse=False):
            name = prefix + attribute
            if name not in naming.omitted or not is_chosen(
                frozen.spellings(name), include, exclude
            ):
                withheld.add(id(weight))  # under the other names of a tie too
            elif weight.ndim > 1 and not weight.requires_grad:
                found[name] = (layer, weight)
    return {
        name: (layer, weight)
        for name, (layer, weight) in found.items()
        if id(weight) not in withheld and skipped.isdisjoint(name.split("."))
    }


def _drawn_at_random(
    state: State, weights: Mapping[str, tuple[torch.nn.Module, torch.Tensor]]
) -> list[str]:
    """List the linear layers that ``from_pretrained`` initialized, as far as that is known.

    transformers 5 flags every layer, but only the parameters that it has loaded. Copying,
    sharding and resizing make new parameters, whose missing flag means nothing.
    """
    import torch

    def is_flagged(value: object) -> bool:
        return bool(getattr(value, "_is_hf_initialized", False))

    if 2 * sum(is_flagged(weight) for _, weight in weights.values()) <= len(weights):
        return []
    # An output layer is resized with its embedding.
    sizes = [
        layer.num_embeddings for _, layer in _layers(state) if isinstance(layer, torch.nn.Embedding)
    ]
    vocabulary = max(sizes, default=0)
    return [
        name
        for name, (layer, weight) in weights.items()
        if type(layer) is torch.nn.Linear and type(weight) is torch.nn.Parameter
        if is_flagged(layer) and not is_flagged(weight) and len(weight) != vocabulary
    ]


def check_unchanged(
    state: State, naming: Naming, include: Sequence[str], exclude: Sequence[str]
) -> None:
    """Raise UpdateError if training has changed tensors outside an adapter since its first load."""
    if not naming.is_adapter:
        return
    buffers = _buffer_names(state)
    changed = [
        name
        for name in changed_since(_notes(state).get("checksums", {}), state.tensors)
        # A pattern such as "*lora_*" does not show that the user has thought of the buffers.
        if is_chosen(frozen.spellings(name), "*" if name in buffers else include or "*", exclude)
    ]
    if changed:
        raise UpdateError(
            f"training has changed {listed(changed)}, which are not part of the adapter, so the "
            "aggregated adapter would run without their new values. Create the model again, and "
            "freeze their layers and keep them in eval mode, or list them in modules_to_save, also "
            "in the initial adapter. If each site should keep its own, exclude them in the series "
            "and in any call of save_update, as with '*.running_*' for BatchNorm's statistics"
        )


def _may_train(state: State, naming: Naming) -> set[str]:
    """Select the buffers and trainable tensors outside the adapter. Other adapters are personal."""
    library = library_model(state)
    assert library is not None
    skipped = {*_REPLACED, *library.model.peft_config}
    saved = {identity(state.tensors[name]) for name in state.tensors.keys() - naming.omitted}
    return {
        name
        for name in _buffer_names(state) | trainable_names(state)
        if identity(state.tensors[name]) not in saved and skipped.isdisjoint(name.split("."))
    }


def _buffer_names(state: State) -> set[str]:
    """Select the stored floating-point buffers, unlike counters and caches."""
    return {
        prefix + attribute
        for prefix, layer in _layers(state)
        for attribute, buffer in layer.named_buffers(recurse=False)
        if buffer.is_floating_point() and prefix + attribute in state.tensors
    }


def _layers(state: State) -> Iterator[tuple[str, torch.nn.Module]]:
    """Yield each module of the PEFT model, with the prefix of its tensors' names in ``state``."""
    library = library_model(state)
    assert library is not None
    for path, layer in library.model.named_modules(remove_duplicate=False):
        parts = [f"{part}." for part in path.split(".") if part and part not in ALL.anywhere]
        yield library.prefix + "".join(parts), layer


def _warn_once(state: State, message: str) -> None:
    # Python's own record of warnings is cleared whenever a library changes the filters.
    notes = _notes(state)
    if not notes.get("has_warned"):
        notes["has_warned"] = True
        warn(WarningCode.FROZEN_WEIGHTS_DIFFER, message)


def _notes(state: State) -> dict[str, Any]:
    assert state.module is not None
    notes: dict[str, Any] = vars(innermost(state.module)).setdefault(_NOTES, {})
    return notes
