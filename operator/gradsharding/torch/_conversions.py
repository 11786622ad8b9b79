"""Apply the mapping with which transformers renames and reshapes tensors on load and save."""

from __future__ import annotations

import copy
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any

from gradsharding.errors import UpdateError
from gradsharding.model_files.left_out import first_names
from gradsharding.torch._sharded import gathered

if TYPE_CHECKING:
    from collections.abc import Iterable, Mapping

    import torch

    from gradsharding.torch._libraries import LibraryModel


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

    def to_model(self, file: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Convert the file's tensors. Raises UpdateError if they do not fit together."""
        inputs = [(name, pattern, file[name]) for name, (_, pattern) in self.sources.items()]
        results = self._run(copy.deepcopy(self.converter), self.target, inputs)
        return {self.library.prefix + name: tensor for name, tensor in results.items()}

    def inputs(self, names: Iterable[str]) -> dict[str, str]:
        """Select the model's tensors that become the file's, each with its converter's pattern."""
        reverse, prefix = self.converter.reverse_transform(), self.library.prefix
        first, _ = reverse.rename_source_key(self.target)
        matches = {
            name: reverse.rename_source_key(name.removeprefix(prefix))
            for name in names
            if name.startswith(prefix)
        }
        return {name: by for name, (result, by) in matches.items() if by and result == first}

    def to_file(self, tensors: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Convert the model's tensors. Raises UpdateError if the results are not the file's."""
        reverse = self.converter.reverse_transform()
        inputs = [(name, by, gathered(tensors[name])) for name, by in self.inputs(tensors).items()]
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
        return {name: one[0] if isinstance(one, list) else one for name, one in results.items()}

    def _mismatch(self, cause: str) -> UpdateError:
        return UpdateError(
            f"transformers cannot convert {first_names(list(self.sources))} ({cause}): "
            "check that the file is complete and belongs to this model"
        )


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
    except ImportError:  # transformers 4 saves tensors under the model's names
        return {}, []

    model, prefix = library
    transforms = get_model_conversion_mapping(model)
    renamings = [one for one in transforms if isinstance(one, loading.WeightRenaming)]
    converters = [one for one in transforms if isinstance(one, loading.WeightConverter)]
    by_pattern = {pattern: one for one in converters for pattern in one.source_patterns}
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
