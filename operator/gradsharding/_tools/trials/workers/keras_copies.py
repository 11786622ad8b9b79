"""Notice Keras objects whose copies stop sharing variables, because Keras pickles each alone."""

import sys
from collections.abc import Iterable, Mapping
from typing import Any

from gradsharding._shared.text import abbreviate

_NAMED_OBJECTS = 4


def types() -> tuple[type, ...]:
    """Return the classes of layers, models and variables, once Keras 3 has been imported."""
    keras: Any = sys.modules.get("keras")
    return (keras.Layer, keras.Variable) if hasattr(keras, "Layer") else ()


def sharing_problem(copied: Iterable[Any], namespaces: Iterable[Mapping[str, Any]]) -> str | None:
    """Describe the objects that share a trainable variable. ``namespaces`` may have their names."""
    owners: dict[int, Any] = {}
    sharing: dict[int, Any] = {}
    for value in copied:
        for variable in getattr(value, "variables", [value]):
            first = owners.setdefault(id(variable), value)
            if first is not value and variable.trainable:
                sharing |= {id(first): first, id(value): value}
    if not sharing:
        return None
    names = {id(value): f"`{name}`" for space in namespaces for name, value in space.items()}
    labels = [names.get(key, repr(value.name)) for key, value in sharing.items()]
    return (
        f"the Keras objects {abbreviate(labels, _NAMED_OBJECTS)} share trainable variables, but "
        "their copies in a worker do not, so training one would not change the other. Build them "
        "inside the function, or pass workers=0"
    )
