"""Check the part of a model that its PEFT adapter depends on, but does not contain.

Frozen weights must be the same at every site, so an update carries sketches of them for the round
to compare. Buffers must not change, which a site can see by itself.
"""

from __future__ import annotations

import hashlib
from typing import TYPE_CHECKING, Any

from gradsharding.formats.header import listed
from gradsharding.formats.metadata import frozen
from gradsharding.model_files.left_out import warn
from gradsharding.model_files.writing import is_chosen
from gradsharding.reason import WarningCode
from gradsharding.torch._libraries import library_model
from gradsharding.torch._sketches import sample_of, sketch_of
from gradsharding.torch.state import ALL, innermost

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping, Sequence

    import torch

    from gradsharding.torch._naming import Naming
    from gradsharding.torch.state import State

_NOTES = "_gradsharding_frozen"
"""The module attribute with what was loaded and reported. It holds only built-in types, so it
survives ``deepcopy`` and ``torch.save``."""

_REPLACED = ("original_module", "token_adapter")
"""Where PEFT keeps weights that the adapter replaces. They may be random without harm."""

_BUFFER_ELEMENTS = 4096


def note_adapter(state: State, metadata: Mapping[str, str]) -> None:
    """Record what ``check_adapter`` compares with, when an adapter's file is loaded."""
    notes = _notes(state)
    notes["mark"] = frozen.marked_frozen(metadata)
    # Only once: with overlap, a model may be loaded between the training and the next save.
    if "buffers" not in notes:
        notes["buffers"] = _buffer_digests(state)


def check_adapter(
    state: State, naming: Naming, include: Sequence[str], exclude: Sequence[str]
) -> dict[str, str]:
    """Warn about what a saved adapter lacks, and return the metadata with its sketches.

    Tensors that the patterns leave out are not sketched. With DTensors, all ranks must call this.
    """
    if not naming.is_adapter:
        return {}
    _check_buffers(state, naming, exclude)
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
            WarningCode.FROZEN_WEIGHTS_DIFFER,
            "frozen weights are in neither the base model's checkpoint nor the adapter, so each "
            f"process draws its own: {listed(names)}. {frozen.REMEDY}",
        )
    loaded = frozen.sketches_in(_notes(state).get("mark", ""))
    if names := frozen.differing(loaded, sketches):
        _warn_once(
            state,
            WarningCode.FROZEN_WEIGHTS_DIFFER,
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


def _check_buffers(state: State, naming: Naming, exclude: Sequence[str]) -> None:
    earlier = _notes(state).get("buffers", {})
    changed = [
        name
        for (name, dtype), digest in _buffer_digests(state).items()
        if earlier.get((name, dtype), digest) != digest
        and name in naming.omitted
        and is_chosen(frozen.spellings(name), "*", exclude)
    ]
    if changed:
        _warn_once(
            state,
            WarningCode.BUFFERS_LEFT_OUT,
            "training has changed buffers that are not part of the adapter, so the aggregated "
            f"adapter will run without their new values: {listed(changed)}. List their layers in "
            "modules_to_save, or keep them in eval mode. If each site should keep its own, "
            "exclude them",
        )


def _buffer_digests(state: State) -> dict[tuple[str, str], str]:
    """Hash the start of each stored float buffer, by name and dtype: a cast is not training."""
    import torch

    digests = {}
    for prefix, layer in _layers(state):
        for attribute, buffer in layer.named_buffers(recurse=False):
            name = prefix + attribute
            is_dense = type(buffer) is torch.Tensor and buffer.layout == torch.strided
            has_floats = is_dense and buffer.is_floating_point() and not buffer.is_meta
            if has_floats and name in state.tensors:
                start = buffer.detach().reshape(-1)[:_BUFFER_ELEMENTS].cpu().double()
                digest = hashlib.sha256(start.numpy().tobytes())
                digests[name, str(buffer.dtype)] = digest.hexdigest()
    return digests


def _layers(state: State) -> Iterator[tuple[str, torch.nn.Module]]:
    """Yield each module of the PEFT model, with the prefix of its tensors' names in ``state``."""
    library = library_model(state)
    assert library is not None
    for path, layer in library.model.named_modules(remove_duplicate=False):
        parts = [f"{part}." for part in path.split(".") if part and part not in ALL.anywhere]
        yield library.prefix + "".join(parts), layer


def _warn_once(state: State, code: WarningCode, message: str) -> None:
    # Python's own record of warnings is cleared whenever a library changes the filters.
    reported = _notes(state).setdefault("reported", [])
    if code.value not in reported:
        reported.append(code.value)
        warn(code, message)


def _notes(state: State) -> dict[str, Any]:
    assert state.module is not None
    notes: dict[str, Any] = vars(innermost(state.module)).setdefault(_NOTES, {})
    return notes
