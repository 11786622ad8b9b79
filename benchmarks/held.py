"""How many models one function of each system holds at a time, which is what its memory goes with."""

from __future__ import annotations

RUNTIME_MIB = 64
"""Beside the objects that a function holds; with it every cap that was measured comes out."""

_WHOLE_OBJECTS = 3
"""The body of an object, the array that is decoded from it, and the sum."""


def models_held(system: str, clients: int) -> float:
    """Of the system of this name, in a round of so many clients. Of Flower and NVFlare it was found by
    measuring. Raises KeyError for another name."""
    kind, _, variant = system.partition(" ")
    if kind == "paper":
        return _WHOLE_OBJECTS / int(variant.removeprefix("M="))
    if kind in ("tree", "lifl"):
        return {"published": _WHOLE_OBJECTS, "full": 1, "shared": 1, "streamed": 0}[variant]
    return {"ours": 0, "server": 1, "flower": clients + 2.3, "nvflare": 2.9}[kind]


def likely_mib(system: str, clients: int, size: int) -> float:
    """The memory that one of its functions should need for a model of ``size`` bytes."""
    return models_held(system, clients) * size / 2**20 + RUNTIME_MIB
