"""Name the layers and variables of a Keras model alike in every process, build and backend.

Keras's own paths contain counters, as in ``dense_3``, which depend on what the process built before.
"""

import re
import sys
from collections import Counter
from collections.abc import Iterator
from typing import Any


def is_keras(value: object) -> bool:
    """Check for a model or layer of Keras 3."""
    return isinstance(value, getattr(sys.modules.get("keras"), "Layer", ()))


def named_layers(model: Any) -> Iterator[tuple[str, Any]]:
    """Yield the model and each layer below it once, with a prefix such as ``head/``."""
    seen: set[int] = set()

    def walk(layer: Any, prefix: str) -> Iterator[tuple[str, Any]]:
        yield prefix, layer
        attributes = _attribute_paths(layer)
        positions: Counter[str] = Counter()
        for child in layer._layers:
            if id(child) in seen:
                continue
            seen.add(id(child))
            if id(child) in attributes:
                name = attributes[id(child)]
            elif _is_unnamed(child):
                # Not dense_1: users copy such names from a summary, where they mean another layer.
                kind = type(child).__name__
                name = f"{kind}_{positions[kind]}"
                positions[kind] += 1
            else:
                name = child.name
            yield from walk(child, f"{prefix}{name}/")

    return walk(model, "")


def named_variables(layer: Any) -> Iterator[tuple[str, Any]]:
    """Yield a layer's own weights. Those with the same name are numbered."""
    variables = layer._trainable_variables + layer._non_trainable_variables
    generated = f"{layer.name}_" if _is_unnamed(layer) else ""
    names = [
        re.sub(r"^variable_[0-9]+$", "variable", variable.name.removeprefix(generated))
        for variable in variables
    ]
    counts = Counter(names)
    positions: Counter[str] = Counter()
    for name, variable in zip(names, variables, strict=True):
        yield (name if counts[name] == 1 else f"{name}_{positions[name]}"), variable
        positions[name] += 1


def _attribute_paths(layer: Any) -> dict[int, str]:
    """Map the ID of each layer that an attribute holds to its path, such as ``blocks/0``."""
    keras = sys.modules["keras"]
    if isinstance(layer, keras.Sequential | keras.Function):
        return {}
    paths: dict[int, str] = {}

    def visit(value: Any, path: str) -> None:
        if is_keras(value):
            paths.setdefault(id(value), path)
        elif isinstance(value, dict | list | tuple):
            for key, item in value.items() if isinstance(value, dict) else enumerate(value):
                visit(item, f"{path}/{key}")

    attributes = vars(layer) | getattr(layer, "_modules", {})  # PyTorch keeps layers apart
    for name in sorted(attributes, key=lambda name: (name.startswith("_"), name)):
        # Each backend lists the layers again, in private containers of its own.
        if is_keras(attributes[name]) or not name.startswith("_"):
            visit(attributes[name], name.lstrip("_"))
    return paths


def _is_unnamed(layer: Any) -> bool:
    """Check for a name that Keras derives from a class, such as ``dense_3``."""
    bare = re.sub(r"_[0-9]+$|_", "", layer.name)
    return bare in {kind.__name__.replace("_", "").lower() for kind in type(layer).__mro__}
