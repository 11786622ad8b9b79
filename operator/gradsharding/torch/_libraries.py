"""Find the transformers or PEFT model in a module, without importing either library."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, NamedTuple

from gradsharding.torch._wrappers import ALL

if TYPE_CHECKING:
    from gradsharding.torch._state import State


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
