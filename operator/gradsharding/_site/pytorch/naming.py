"""Translate between the tensors of a model and those of a file that names them differently.

This includes the mapping with which transformers renames and reshapes tensors on load and save.
"""

from __future__ import annotations

import copy
import re
from dataclasses import dataclass, field, replace
from functools import partial
from typing import TYPE_CHECKING, Any

from gradsharding._site.model_files.writing import dtype_in_files
from gradsharding._site.pytorch.blocks import is_sharded
from gradsharding._site.pytorch.changes import trainable_names
from gradsharding._site.pytorch.libraries import adapter_names, library_model
from gradsharding._site.pytorch.sharded import gathered
from gradsharding._site.pytorch.state import ALL, NEVER_WRITTEN, innermost
from gradsharding._site.pytorch.tensors import Converted, dtype_of, read_whole, torch_dtype
from gradsharding.errors import UpdateError
from gradsharding.formats.header import listed, quoted

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Mapping, Sequence

    import torch

    from gradsharding._site.model_files.reading import StoredTensor
    from gradsharding._site.pytorch.libraries import LibraryModel
    from gradsharding._site.pytorch.state import State

    Shapes = Mapping[str, tuple[int, ...]]
    Layout = Mapping[str, tuple[str, tuple[int, ...]]]


_REMEMBERED = "_gradsharding_file_shapes"
"""The module attribute with the shapes in the loaded file. It holds only built-in types, so it
survives ``deepcopy`` and ``torch.save``."""

_SUBMODULE = "_gradsharding_file_submodule"
"""The module attribute with the name of the submodule that a file has fitted."""

_PARAMETRIZED = re.compile(r"(.*\.)?parametrizations\.(\w+)\.(original[01]?|0\._[uv])")
_HOOK_SUFFIXES = {"original0": "g", "original1": "v", "original": "orig", "0._u": "u", "0._v": "v"}
"""The suffixes that the hook-based ``weight_norm`` and ``spectral_norm`` use instead."""


@dataclass(frozen=True, slots=True)
class Naming:
    """The relation between a file's tensors and a model's.

    Attributes:
        aliases: The model's name for each of the file's names that has one.
        conversions: The tensors that also need reshaping.
        omitted: The model's tensors that its library does not save in such a file.
        is_adapter: Whether the file is a PEFT adapter.
        repeats: The file's further names for a tensor, which are written but not loaded. PEFT
            saves a resized embedding twice if it is in ``modules_to_save``.
    """

    aliases: Mapping[str, str] = field(default_factory=dict)
    conversions: Sequence[Conversion] = ()
    omitted: frozenset[str] = frozenset()
    is_adapter: bool = False
    repeats: frozenset[str] = frozenset()

    @property
    def is_plain(self) -> bool:
        """Whether the file has the model's own names."""
        is_renamed = any(name != own for name, own in self.aliases.items())
        return not (is_renamed or self.conversions or self.omitted)

    def to_model(self, file: Mapping[str, StoredTensor]) -> dict[str, StoredTensor | Converted]:
        """List a file's tensors as the model has them. Those that it lacks keep their names."""
        converted = {name for conversion in self.conversions for name in conversion.sources}
        pairs: list[tuple[str, StoredTensor | Converted]] = [
            (self.aliases.get(name, name), tensor)
            for name, tensor in file.items()
            if name not in converted and name not in self.repeats
        ]
        for conversion in self.conversions:
            pairs += conversion.to_model(file).items()
        return _unique(pairs)

    def to_file(
        self, state: State, is_chosen: Callable[[Sequence[str]], bool]
    ) -> dict[str, torch.Tensor | Converted]:
        """List a model's tensors as the file has them. Those that it lacks keep their names.

        Args:
            state: The model's tensors, whose order the result keeps.
            is_chosen: Whether to include a tensor, given its names in the file and the model.
        """
        names = {own: name for name, own in self.aliases.items() if name not in self.repeats}
        results: list[tuple[str, torch.Tensor | Converted]] = []
        skipped = set(self.omitted)
        for conversion in self.conversions:
            inputs = conversion.inputs(state.tensors)
            skipped.update(inputs)
            spellings = [name for own in inputs for name in (own, *state.spellings[own][1:])]
            wanted = [name for name in conversion.sources if is_chosen([name, *spellings])]
            if wanted:
                results += conversion.to_file(state.tensors, wanted).items()
        renamed = [
            (names.get(own, own), tensor)
            for own, tensor in state.tensors.items()
            if own not in skipped
            and is_chosen([names.get(own, own), own, *state.spellings[own][1:]])
        ]
        for name in sorted(self.repeats):
            own = self.aliases[name]
            if is_chosen([name, own, *state.spellings[own][1:]]):
                renamed.append((name, state.tensors[own]))
        return _unique([*renamed, *results])


def unwrapped[T](file: Mapping[str, T], state: State) -> dict[str, T]:
    """Strip the wrappers that updates never have from a file's names.

    A name that the model has is kept, because it may have a real submodule called ``module``.
    """
    plain = NEVER_WRITTEN.strip(file)
    return _unique([(name if name in state.tensors else plain[name], file[name]) for name in file])


def naming_of(state: State, file: Shapes) -> Naming:
    """Find the naming under which most of a file's tensors fit the model.

    The model's own names win a tie. If no name matches, the file may be that of a submodule.

    Raises:
        UpdateError: The adapter is unsupported, or the file fits several submodules.
    """
    naming = _naming_of_whole(state, file)
    if naming.aliases or naming.conversions:
        return naming
    prefix = _choose_submodule(state, file)
    return naming if prefix is None else Naming({name: f"{prefix}.{name}" for name in file})


def _choose_submodule(state: State, file: Shapes) -> str | None:
    """Return the submodule that has all of a file's tensors. A frozen teacher does not count.

    The module keeps the choice, so that freezing a part later does not change the update's names.
    """
    if state.module is None or not file:
        return None
    shapes = {name: tuple(tensor.shape) for name, tensor in state.tensors.items()}

    def fits(prefix: str) -> bool:
        return all(shapes.get(f"{prefix}.{name}") == shape for name, shape in file.items())

    attributes = vars(innermost(state.module))
    chosen: str | None = attributes.get(_SUBMODULE)
    if chosen is not None and fits(chosen):
        return chosen
    paths = (name.split(".") for name in trainable_names(state))
    trainable = {".".join(path[:end]) for path in paths for end in range(1, len(path))}
    prefixes = sorted(filter(fits, trainable))
    if len(prefixes) > 1:
        raise UpdateError(
            f"the file's tensors fit several trainable parts of the model ({listed(prefixes)}): "
            "freeze all but one with requires_grad_(False), or use a file of the whole model"
        )
    if not prefixes:
        return None
    attributes[_SUBMODULE] = prefixes[0]
    return prefixes[0]


def _naming_of_whole(state: State, file: Shapes) -> Naming:
    naming = Naming(_own_names(state, file))
    library = library_model(state)
    if library is None:
        return naming
    if library.has_adapter and len(naming.aliases) < len(file):
        adapter = adapter_names(library, state, file)
        if adapter:
            aliases = {**naming.aliases, **adapter}
            omitted = frozenset(state.tensors).difference(aliases.values())
            return Naming(aliases, (), omitted, is_adapter=True, repeats=_repeats(adapter))
    if not library.is_transformers:
        return naming
    if _fitting(naming, state, file) < len(file):
        aliases, conversions = translate(library, state.tensors, file)
        converted = {name for conversion in conversions for name in conversion.sources}
        others = {name: own for name, own in naming.aliases.items() if name not in converted}
        translated = Naming(others | aliases, conversions)
        if _fitting(translated, state, file) > _fitting(naming, state, file):
            naming = translated
    unsaved = getattr(library.model, "_keys_to_ignore_on_save", None) or ()
    omitted = frozenset(library.prefix + name for name in unsaved).intersection(state.tensors)
    return replace(naming, omitted=omitted.difference(naming.aliases.values()))


def remember(module: torch.nn.Module, naming: Naming, file: Shapes) -> None:
    """Record a loaded file on the module, unless the file has the model's own names."""
    attributes = vars(innermost(module))
    if naming.is_plain:
        attributes.pop(_REMEMBERED, None)
    else:
        attributes[_REMEMBERED] = dict(file)


def remembered(module: torch.nn.Module | None) -> Shapes:
    """Return what ``remember`` recorded, or no shapes."""
    shapes: Shapes = {} if module is None else vars(innermost(module)).get(_REMEMBERED, {})
    return shapes


def _repeats(aliases: Mapping[str, str]) -> frozenset[str]:
    """Select all but the first of the names for each tensor."""
    first: dict[str, str] = {}
    for name, own in aliases.items():
        first.setdefault(own, name)
    return frozenset(aliases).difference(first.values())


def _own_names(state: State, file: Shapes) -> dict[str, str]:
    """Match names that are equal, apart from wrappers and PyTorch's two styles of weight norm."""
    by_hook_name = {_hook_name(name): name for name in state.tensors}
    aliases: dict[str, str] = {}
    for name, plain in ALL.strip(file).items():
        for own in (name, plain, by_hook_name.get(_hook_name(plain))):
            if own is not None and own in state.tensors:
                aliases[name] = own
                break
    return aliases


def _hook_name(name: str) -> str:
    match = _PARAMETRIZED.fullmatch(name)
    return name if match is None else f"{match[1] or ''}{match[2]}_{_HOOK_SUFFIXES[match[3]]}"


def _fitting(naming: Naming, state: State, file: Shapes) -> int:
    """Count the file's tensors that the model can take."""
    equal = sum(
        file[name] == tuple(state.tensors[own].shape) for name, own in naming.aliases.items()
    )
    return equal + sum(len(conversion.sources) for conversion in naming.conversions)


def _to_convert(tensor: torch.Tensor) -> torch.Tensor:
    """Move a tensor to the CPU, because converting copies it whole and a GPU may be full.

    A DTensor stays, since every rank converts it, and one machine may have many ranks.
    """
    return gathered(tensor) if is_sharded(tensor) else tensor.cpu()


def _unique[T](pairs: Sequence[tuple[str, T]]) -> dict[str, T]:
    tensors: dict[str, T] = {}
    for name, tensor in pairs:
        if name in tensors:
            raise UpdateError(
                f"two tensors are both named {quoted(name)} after matching the file's names to the "
                "model's: remove one of them"
            )
        tensors[name] = tensor
    return tensors


@dataclass(slots=True)
class Conversion:
    """Tensors that a file and a model arrange differently, such as fused experts.

    Attributes:
        library: The transformers model.
        converter: Its ``WeightConverter``.
        target: The model's name of the first result, without the library's prefix.
        sources: The converter's name and pattern for each of the file's names.
    """

    library: LibraryModel
    converter: Any
    target: str
    sources: dict[str, tuple[str, str]] = field(default_factory=dict)

    def to_model(self, file: Mapping[str, StoredTensor]) -> dict[str, Converted]:
        """List what the file's tensors become. Raises UpdateError if they do not fit together."""
        inputs = {name: file[name] for name in self.sources}

        def convert() -> dict[str, torch.Tensor]:
            return self._to_model({name: read_whole(tensor) for name, tensor in inputs.items()})

        def compute(name: str) -> torch.Tensor:
            return convert()[name]

        layout = {name: (tensor.dtype, tensor.shape) for name, tensor in inputs.items()}
        results = _results_of(self._to_model, layout, convert)
        return {name: Converted(*results[name], partial(compute, name)) for name in results}

    def inputs(self, names: Iterable[str]) -> dict[str, str]:
        """Select the model's tensors that become the file's, each with its converter's pattern."""
        reverse = self.converter.reverse_transform()
        prefix = self.library.prefix
        first, _ = reverse.rename_source_key(self.target)
        matches = {
            name: reverse.rename_source_key(name.removeprefix(prefix))
            for name in names
            if name.startswith(prefix)
        }
        return {name: by for name, (result, by) in matches.items() if by and result == first}

    def to_file(
        self, tensors: Mapping[str, torch.Tensor], wanted: Sequence[str]
    ) -> dict[str, Converted]:
        """List the ``wanted`` tensors of the file. Raises UpdateError if the model has others."""
        inputs = {name: tensors[name] for name in self.inputs(tensors)}
        waiting: dict[str, torch.Tensor] = {}

        def convert() -> dict[str, torch.Tensor]:
            return self._to_file({name: _to_convert(tensor) for name, tensor in inputs.items()})

        def compute(name: str) -> torch.Tensor:
            # One conversion yields the tensors of all experts. Keep each until it is written.
            if name not in waiting:
                converted = convert()
                waiting.update({other: converted[other] for other in wanted})
            return waiting.pop(name)

        layout = {name: (dtype_of(tensor, name), tensor.shape) for name, tensor in inputs.items()}
        results = _results_of(self._to_file, layout, convert)
        return {name: Converted(*results[name], partial(compute, name)) for name in wanted}

    def _to_model(self, file: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        inputs = [(name, pattern, file[name]) for name, (_, pattern) in self.sources.items()]
        results = self._run(copy.deepcopy(self.converter), self.target, inputs)
        return {self.library.prefix + name: tensor for name, tensor in results.items()}

    def _to_file(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        reverse = self.converter.reverse_transform()
        inputs = [(name, by, tensors[name]) for name, by in self.inputs(tensors).items()]
        results = self._run(reverse, reverse.rename_source_key(self.target)[0], inputs)
        # The file may come from the model with or without its task head.
        base = f"{self.library.model.base_model_prefix}."
        names = {own.removeprefix(base): name for name, (own, _) in self.sources.items()}
        results = {name.removeprefix(base): tensor for name, tensor in results.items()}
        if results.keys() != names.keys():
            raise self._mismatch("the model has other tensors")
        return {names[name]: tensor for name, tensor in results.items()}

    def _run(
        self, converter: Any, first: str, inputs: Iterable[tuple[str, str, torch.Tensor]]
    ) -> dict[str, torch.Tensor]:
        model = self.library.model
        for name, pattern, tensor in inputs:
            converter.add_tensor(first, name, pattern, tensor)
        try:
            results = converter.convert(first, model=model, config=model.config)
        except (RuntimeError, ValueError, LookupError) as error:
            raise self._mismatch(str(error)) from error
        return {
            name: result[0] if isinstance(result, list) else result
            for name, result in results.items()
        }

    def _mismatch(self, cause: str) -> UpdateError:
        return UpdateError(
            f"transformers cannot convert {listed(list(self.sources))} ({cause}): "
            "check that the file is complete and belongs to this model"
        )


def _results_of(
    rearrange: Callable[[Mapping[str, torch.Tensor]], dict[str, torch.Tensor]],
    inputs: Layout,
    convert: Callable[[], dict[str, torch.Tensor]],
) -> Layout:
    """Return the dtypes and shapes that a conversion produces, if possible without any values.

    Args:
        rearrange: The conversion.
        inputs: The dtypes and shapes of its inputs.
        convert: Runs it on the real inputs.

    Raises:
        UpdateError: The inputs do not fit together.
    """
    import torch

    placeholders = {
        name: torch.empty(shape, dtype=torch_dtype(dtype), device="meta")
        for name, (dtype, shape) in inputs.items()
    }
    try:
        results = rearrange(placeholders)
    except Exception:  # noqa: BLE001 - it may need values. If the inputs are wrong, it fails again.
        results = convert()
    return {
        name: (dtype_in_files(str(tensor.dtype).removeprefix("torch."), name), tuple(tensor.shape))
        for name, tensor in results.items()
    }


def translate(
    library: LibraryModel, tensors: Iterable[str], file: Iterable[str]
) -> tuple[dict[str, str], list[Conversion]]:
    """Match a file's names to the model's ``tensors`` as ``from_pretrained`` does.

    Returns:
        The model's name for each tensor that only needs renaming, and the conversions of others.
    """
    try:
        from transformers import core_model_loading as loading
        from transformers.conversion_mapping import get_model_conversion_mapping
    except ImportError:
        return _renamed_by_transformers_4(library, set(tensors), file), []

    model, prefix = library
    transforms = get_model_conversion_mapping(model)
    renamings = [
        transform for transform in transforms if isinstance(transform, loading.WeightRenaming)
    ]
    converters = [
        transform for transform in transforms if isinstance(transform, loading.WeightConverter)
    ]
    by_pattern = {
        pattern: converter for converter in converters for pattern in converter.source_patterns
    }
    own = {name.removeprefix(prefix): True for name in tensors if name.startswith(prefix)}
    aliases: dict[str, str] = {}
    conversions: dict[str, Conversion] = {}
    for name in sorted(file, key=loading.dot_natural_key):  # experts are stacked in this order
        renamed, _ = loading.rename_source_key(name, renamings, [])
        target, pattern = loading.rename_source_key(
            renamed, [], converters, model.base_model_prefix, own
        )
        if target not in own:
            continue
        if pattern is None:
            aliases[name] = prefix + target
        else:
            conversion = Conversion(library, by_pattern[pattern], target)
            conversions.setdefault(target, conversion).sources[name] = renamed, pattern
    return aliases, list(conversions.values())


def _renamed_by_transformers_4(
    library: LibraryModel, tensors: Container[str], file: Iterable[str]
) -> dict[str, str]:
    """Match names for transformers 4, which renames tensors but never reshapes them."""
    model, prefix = library
    patterns = getattr(model, "_checkpoint_conversion_mapping", None)
    if patterns is None:  # older than the oldest supported version
        return {}
    base = f"{model.base_model_prefix}."
    aliases = {}
    for name, renamed in model._get_key_renaming_mapping(list(file), patterns).items():
        # The file may come from the model with or without its task head.
        for own in (renamed, base + renamed, renamed.removeprefix(base)):
            if prefix + own in tensors:
                aliases[name] = prefix + own
                break
    return aliases
