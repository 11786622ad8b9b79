"""Find the transformers or PEFT model in a module, and relate it to its adapter files.

Neither library is imported until such a model is found. The names in an adapter file lack the
adapter's name.
"""

import json
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from gradsharding._site.pytorch.blocks import is_sharded
from gradsharding._site.pytorch.state import ALL, State
from gradsharding.errors import UpdateError
from gradsharding.formats import quoted
from gradsharding.formats.metadata.preparation import HEAD, labels_mark
from gradsharding.formats.model_config import meaning_of

_CONFIG_FILE = "adapter_config.json"
_PREFIX = "base_model.model."
_PROMPT = "prompt_embeddings"


class LibraryModel(NamedTuple):
    """A library's model, and the prefix of its tensors' names in the enclosing module."""

    model: Any
    prefix: str

    @property
    def has_adapter(self) -> bool:
        """Whether PEFT manages adapters in the model."""
        return _is_adapter_configs(getattr(self.model, "peft_config", None))

    @property
    def is_transformers(self) -> bool:
        """Whether it is a transformers model that no PeftModel wraps."""
        return _inherits(self.model, "transformers", "PreTrainedModel")


def library_model(state: State) -> LibraryModel | None:
    """Return the outermost transformers or PEFT model in a module, if there is exactly one."""
    found: dict[str, Any] = {}
    for path, module in () if state.module is None else state.module.named_modules():
        if not any(outer == "" or path.startswith(f"{outer}.") for outer in found) and (
            _inherits(module, "transformers", "PreTrainedModel")
            or _inherits(module, "peft", "PeftModel")
            or _is_adapter_configs(vars(module).get("peft_config"))
        ):
            found[path] = module
    if len(found) != 1:
        return None
    ((path, module),) = found.items()
    parts = [f"{part}." for part in path.split(".") if part and part not in ALL.anywhere]
    while parts and not any(name.startswith("".join(parts)) for name in state.tensors):
        del parts[0]  # a wrapper that the tensors' names have lost
    return LibraryModel(module, "".join(parts))


def _is_adapter_configs(value: Any) -> bool:
    """Check for PEFT's configs by adapter name. A user's module may keep its own ``peft_config``."""
    configs = value.values() if isinstance(value, dict) else ()
    return any(_inherits(config, "peft", "PeftConfigMixin") for config in configs)


def _inherits(module: Any, library: str, name: str) -> bool:
    return any(
        kind.__name__ == name and kind.__module__.startswith(f"{library}.")
        for kind in type(module).__mro__
    )


def adapter_names(library: LibraryModel, state: State, file: Iterable[str]) -> dict[str, str]:
    """Map the names in the active adapter's file to the model's, if ``file`` is such a file.

    Several names may map to one tensor. The first is then the one that PEFT loads.

    Raises:
        UpdateError: The file holds values that PEFT computes from the model's tensors.
    """
    adapter = _active(library.model)
    if adapter is None:
        return {}
    saved = _saved_names(library, state, adapter, with_embeddings=False)
    unknown = {name for name in file if name not in state.tensors}
    for prefix in ("", _PREFIX):  # transformers adds the prefix when it saves its own adapters
        names = {prefix + name: owner for name, owner in saved.items()}
        if unknown.isdisjoint(names):
            continue
        if others := unknown.difference(names):
            for name, owner in _embedding_names(library, state, adapter).items():
                if prefix + name in others:
                    names[prefix + name] = owner
        for name, owner in names.items():
            if owner is None:
                raise UpdateError(
                    f"PEFT computes the adapter's tensor {quoted(name)} when it saves the model: "
                    "save get_peft_model_state_dict(model), and load with set_peft_model_state_dict"
                )
        return {name: owner for name, owner in names.items() if owner is not None}
    return {}


def _saved_names(
    library: LibraryModel, state: State, adapter: str, *, with_embeddings: bool
) -> dict[str, str | None]:
    """Map the names that PEFT saves to the model's, or to None for a value that it computes."""
    import torch
    from peft import get_peft_model_state_dict

    # PEFT would gather DTensors, although only their names are needed.
    tensors = {
        name: torch.empty(tensor.shape, device="meta") if is_sharded(tensor) else tensor
        for name, tensor in state.tensors.items()
        if name.startswith(library.prefix)
    }
    saved = get_peft_model_state_dict(
        library.model,
        {name.removeprefix(library.prefix): tensor for name, tensor in tensors.items()},
        adapter,
        save_embedding_layers=with_embeddings,  # "auto" would query the Hub
    )
    owners = {id(tensor): name for name, tensor in tensors.items()}
    if _PROMPT in saved and _stores_prompt(library.model.peft_config[adapter]):
        owners[id(saved[_PROMPT])] = f"{library.prefix}prompt_encoder.{adapter}.embedding.weight"
    return {name: owners.get(id(tensor)) for name, tensor in saved.items()}


def _embedding_names(library: LibraryModel, state: State, adapter: str) -> dict[str, str | None]:
    """Like ``_saved_names``, with the embeddings that PEFT adds if they are resized or targeted."""
    if not hasattr(library.model, "get_input_embeddings"):
        return {}
    try:
        return _saved_names(library, state, adapter, with_embeddings=True)
    except NotImplementedError:  # a transformers model without embeddings, such as a ResNet
        return {}


def adapter_meaning(library: LibraryModel | None) -> dict[str, Any]:
    """Return the config fields that change what the active adapter's tensors mean."""
    if library is None or not library.has_adapter or (adapter := _active(library.model)) is None:
        return {}
    config = library.model.peft_config[adapter].to_dict()
    text = json.dumps(
        config, default=lambda value: list(value) if isinstance(value, set) else str(value)
    )
    return meaning_of({_CONFIG_FILE: text.encode()})


def head_mark(state: State, saved: Mapping[str, str]) -> dict[str, str]:
    """Mark a classifier's labels, unless its head is not saved. A local head may have its own.

    ``saved`` maps the model's names to those in the file.
    """
    model: Any = getattr(library_model(state), "model", None)
    if _inherits(model, "peft", "PeftModel"):
        model = model.get_base_model()
    if state.module is None or not _inherits(model, "transformers", "PreTrainedModel"):
        return {}
    labels = getattr(model.config, "id2label", None) or {}
    if not (mark := labels_mark(labels)):
        return {}
    head = set(model.parameters()).difference(model.base_model.parameters())
    if not head:  # CLIP, SigLIP and Whisper are their own base model, and timm's has the head
        linear = [layer for layer in model.modules() if hasattr(layer, "out_features")]
        head = {weight for layer in linear[-1:] for weight in layer.parameters()}
    parameters = dict(state.module.named_parameters())
    for name, plain in ALL.strip(parameters).items():
        tensor = parameters[name]
        # The rows of lora_A are its rank, which may happen to equal the number of labels.
        has_label_rows = tensor.shape[:1] == (len(labels),) and ".lora_A." not in name
        if has_label_rows and tensor in head and plain in saved:
            return mark | {HEAD: saved[plain]}
    return {}


def _active(model: Any) -> str | None:
    """Return the name of the only adapter, or of the only active one."""
    names = list(model.peft_config)
    if len(names) > 1:
        active = getattr(model, "active_adapters", names)
        try:
            names = list(active() if callable(active) else active)
        except ValueError:  # transformers does not know the adapters of an enclosing PeftModel
            return None
    return str(names[0]) if len(names) == 1 else None


def _stores_prompt(config: Any) -> bool:
    """Check whether the saved prompt is a parameter, rather than the output of an encoder."""
    is_plain = config.peft_type in ("PROMPT_TUNING", "PREFIX_TUNING")
    return is_plain and not getattr(config, "prefix_projection", False)
