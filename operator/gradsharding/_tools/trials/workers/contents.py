"""Observe what a value consists of, by pickling it into a hash."""

import hashlib
import pickle
from collections import defaultdict
from collections.abc import Sequence
from enum import Enum
from logging import Logger
from pathlib import PurePath
from types import BuiltinFunctionType, CodeType, FunctionType, ModuleType, SimpleNamespace
from typing import Any

import numpy as np
from numpy.typing import NDArray

from gradsharding._tools.trials.workers import arrays
from gradsharding._tools.trials.workers.pickler import DEFINITIONS, Pickler, is_named

_NUMBERS = frozenset({type(None), bool, int, float})
_STATELESS = (bytes, tuple, frozenset, np.generic, Enum, Logger, ModuleType, BuiltinFunctionType)
"""Two values are not connected by sharing one of these."""
_OMITTED = 0


class Contents(Pickler):
    """Describes one value.

    Attributes:
        digest: Of everything but the strings. None if the value cannot be pickled.
        strings: Its strings and paths, in order.
        objects: Its mutable parts, by ID.
        memories: The memory of its arrays and tensors.
        created_files: The files that it has mapped with the mode ``w+``.
    """

    def __init__(self, value: object) -> None:
        self._hash = hashlib.sha256()
        super().__init__(SimpleNamespace(write=self._hash.update))
        self.strings: list[str] = []
        self.objects: dict[int, object] = {}
        self.memories: dict[int, NDArray[Any]] = {}
        self.created_files: set[str] = set()
        self.digest: bytes | None = None
        try:
            self.dump(value)
        except Exception:  # noqa: BLE001 - the user's objects may raise anything
            return
        self.digest = self._hash.digest()

    def persistent_id(self, value: Any) -> object:
        """See every part, and omit those whose pickles can differ although they are equal."""
        kind = type(value)
        if kind in _NUMBERS:
            return None
        if kind is str:
            self.strings.append(value)
            return _OMITTED
        if issubclass(kind, PurePath | np.dtype) or kind.__name__ == "dtype":
            self.strings.append(str(value))
            return kind
        if kind is CodeType:
            return hash(value)
        if issubclass(kind, _STATELESS) or (issubclass(kind, DEFINITIONS) and is_named(value)):
            return None
        self.objects[id(value)] = value
        if kind is list and _NUMBERS.issuperset(map(type, value)):
            return hashlib.sha256(pickle.dumps(value)).digest()  # to save a call for each number
        return super().persistent_id(value)

    def reducer_override(self, value: Any) -> Any:
        """Describe an array by its values, wherever they are in memory."""
        if type(value) is np.memmap and value.mode == "w+":
            self.created_files.add(str(value.filename))
        memory = arrays.memory_of(value)
        if memory is None and type(value) is self._storage_type:
            return self._reduce_storage(value)
        if memory is None or arrays.reduce_mapped(memory):
            return super().reducer_override(value)
        key = arrays.identity_of(value)
        if key not in self.memories:
            self.memories[key] = memory
            self._hash.update(memory.ravel().view(np.uint8).data)
        return tuple, (value.dtype, memory.shape, memory.flags.writeable)

    def _reduce_storage(self, storage: Any) -> tuple[Any, ...]:
        """Describe a storage on a GPU, or an empty one. Its own pickle has its address."""
        untyped = storage._untyped_storage
        key = arrays.identity_of(storage)
        if key not in self.objects:
            self.objects[key] = storage
            on_cpu = untyped.cpu()
            if on_cpu.nbytes():
                self._hash.update(arrays.bytes_at(on_cpu.data_ptr(), on_cpu.nbytes()).data)
        return tuple, (storage.dtype, untyped.device, untyped.nbytes())

    def _is_in_module(self, function: FunctionType) -> bool:
        return function.__globals__.get("__name__") != "__main__"


def connections(values: Sequence[Contents]) -> set[frozenset[tuple[int, ...]]]:
    """Group the parts that share an object or memory, as (value's index, position, *layout)."""
    places: dict[int, set[tuple[int, ...]]] = defaultdict(set)
    memories = {}
    for index, contents in enumerate(values):
        memories.update(contents.memories)
        for position, key in enumerate(contents.objects | contents.memories):
            places[key].add((index, position))
    groups = list(places.values())
    for keys in arrays.overlapping(memories):
        start = min(memories[key].ctypes.data for key in keys)
        layouts = {key: (memories[key].ctypes.data - start, *memories[key].strides) for key in keys}
        groups.append({place + layouts[key] for key in keys for place in places[key]})
    return {frozenset(group) for group in groups if len(group) > 1}
