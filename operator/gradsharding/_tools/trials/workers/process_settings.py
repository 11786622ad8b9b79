"""Carry the settings that a script makes once for its whole process, such as cuDNN's."""

import multiprocessing
import sys
import warnings
from contextlib import suppress
from dataclasses import dataclass
from functools import reduce
from importlib import import_module
from typing import Any

import numpy as np

from gradsharding._shared.lazy_imports import import_lazily

_TORCH_DEFAULTS = {
    "default_dtype": "torch.float32",
    "default_device": "cpu",
    "float32_matmul_precision": "highest",
    "deterministic_debug_mode": "0",  # use_deterministic_algorithms, with its warn_only
    "backends.cudnn.enabled": "True",
    "backends.cudnn.benchmark": "False",
    "backends.cudnn.deterministic": "False",
    "backends.cudnn.allow_tf32": "True",
    "backends.mkldnn.enabled": "True",
    "backends.mkldnn.deterministic": "False",
    "backends.cuda.matmul.allow_fp16_reduced_precision_reduction": "True",
    "backends.cuda.matmul.allow_bf16_reduced_precision_reduction": "True",
    # The older settings above also write these, so these come last.
    "backends.fp32_precision": "none",
    "backends.cuda.matmul.fp32_precision": "none",
    "backends.cudnn.conv.fp32_precision": "tf32",
    "backends.cudnn.rnn.fp32_precision": "tf32",
}
"""Attributes of ``torch``, or the names after its ``get_`` and ``set_``, with defaults as text."""
_KERAS_DEFAULTS = ("float32", "float32")


@dataclass(frozen=True, slots=True)
class ProcessSettings:
    """The values are plain, so that loading them imports no library. None is for an unused one."""

    start_method: str | None
    lazy_submodules: list[str]
    """After ``lazy import a.b``, Python imports ``a.b`` when that attribute is first read."""
    numpy_errors: Any
    torch: dict[str, str]
    jax_x64: bool | None
    keras_dtypes: tuple[str, str] | None

    @classmethod
    def read(cls) -> ProcessSettings:
        """Return those of this process."""
        start_method = multiprocessing.get_start_method(allow_none=True)
        lazy = [name for name in tuple(getattr(sys, "lazy_modules", ())) if "." in name]
        return cls(start_method, lazy, np.geterr(), _read_torch(), _read_jax(), _read_keras())

    def apply_dtypes(self) -> None:
        """Apply those that decide how arrays and layers are rebuilt, such as JAX's float64 ones."""
        if self.jax_x64 or (self.jax_x64 is not None and "jax" in sys.modules):
            import_module("jax").config.update("jax_enable_x64", self.jax_x64)
        if self.keras_dtypes is None:
            return
        if self.keras_dtypes != _KERAS_DEFAULTS or "keras" in sys.modules:
            keras = import_module("keras")
            floatx, policy = self.keras_dtypes
            keras.backend.set_floatx(floatx)
            keras.mixed_precision.set_global_policy(policy)

    def apply(self) -> None:
        """Make them those of this process."""
        if self.start_method is not None:
            multiprocessing.set_start_method(self.start_method, force=True)
        for name in self.lazy_submodules:
            import_lazily(name)
        np.seterr(**self.numpy_errors)
        self.apply_dtypes()
        # Importing PyTorch takes seconds, and the functions may not need it.
        if any(value != _TORCH_DEFAULTS[name] for name, value in self.torch.items()):
            import_module("torch")
        if "torch" not in sys.modules:
            return
        for name, value in self.torch.items():
            if _read_torch_setting(name) != value:
                _write_torch_setting(name, value)


def _read_jax() -> bool | None:
    jax = sys.modules.get("jax")
    return None if jax is None else bool(jax.config.jax_enable_x64)


def _read_keras() -> tuple[str, str] | None:
    """Return the default float type, and the name of the dtype policy."""
    keras: Any = sys.modules.get("keras")
    try:
        return keras.backend.floatx(), keras.mixed_precision.global_policy().name
    except AttributeError:  # It is absent, or too old.
        return None


def _read_torch() -> dict[str, str]:
    values = {name: _read_torch_setting(name) for name in _TORCH_DEFAULTS}
    return {name: value for name, value in values.items() if value is not None}


def _read_torch_setting(name: str) -> str | None:
    """Return None if PyTorch is absent, or if a newer setting has replaced this one."""
    torch: Any = sys.modules.get("torch")
    with suppress(AttributeError, RuntimeError), warnings.catch_warnings(action="ignore"):
        if "." in name:
            return str(reduce(getattr, name.split("."), torch))
        return str(getattr(torch, f"get_{name}")())
    return None


def _write_torch_setting(name: str, text: str) -> None:
    torch = sys.modules["torch"]
    value: object = {"True": True, "False": False, "0": 0, "1": 1, "2": 2}.get(text, text)
    if name == "default_dtype":
        value = getattr(torch, text.removeprefix("torch."))
    *owners, attribute = name.split(".")
    if owners:
        setattr(reduce(getattr, owners, torch), attribute, value)
    else:
        getattr(torch, f"set_{name}")(value)
