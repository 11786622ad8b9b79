"""Keep arrays on the memory or file that they share. pickle would give each a copy of its own."""

import ctypes
import sys
from collections.abc import Iterator, Mapping
from importlib import import_module
from itertools import combinations
from mmap import mmap
from pathlib import Path
from typing import Any
from weakref import WeakValueDictionary

import numpy as np
from numpy.typing import NDArray

_MAX_COMPARED = 100
"""Interleaved views, such as ``data[site::sites]``, are compared in pairs."""
_open_maps: WeakValueDictionary[tuple[str, str], Any] = WeakValueDictionary()
"""Each map holds a file descriptor, so a thousand sites' slices must share one."""


def memory_of(value: Any) -> NDArray[Any] | None:
    """Return the memory of an array or of a CPU tensor's storage. Keep the value while using it."""
    if type(value) is np.ndarray:
        return value if value.nbytes and not value.dtype.hasobject else None
    if type(value) is getattr(sys.modules.get("torch"), "TypedStorage", None):
        storage = value._untyped_storage  # The public methods warn of their deprecation.
        if storage.device.type == "cpu" and storage.nbytes():
            return bytes_at(storage.data_ptr(), storage.nbytes())
    return None


def identity_of(value: Any) -> int:
    """Identify an array or a storage, which each tensor wraps in a new object."""
    return id(value) if type(value) is np.ndarray else int(value._cdata)


def overlapping(memories: Mapping[int, NDArray[Any]]) -> Iterator[list[int]]:
    """Yield the keys of each group of arrays that share memory."""
    groups: list[list[int]] = []
    group_end = 0
    for (start, end), key in sorted((_bounds(array), key) for key, array in memories.items()):
        if start >= group_end:
            groups.append([])
        groups[-1].append(key)
        group_end = max(group_end, end)
    for group in groups:
        if len(group) > 1 and _share_elements([memories[key] for key in group]):
            yield group


class SharedMemory:
    """Sends overlapping arrays as views of one block. A lone slice leaves its base behind."""

    def __init__(self) -> None:
        self._owners: dict[int, object] = {}
        """Keeps the memory allocated."""
        self._memories: dict[int, NDArray[Any]] = {}
        self._blocks: dict[int, NDArray[Any]] = {}

    def add(self, value: object) -> bool:
        """Note a value that will be sent, and return whether it is an array or a storage."""
        memory = memory_of(value)
        if memory is None:
            return False
        self._owners[identity_of(value)] = value
        self._memories[identity_of(value)] = memory
        return True

    def find_blocks(self) -> None:
        """Call this after adding all values."""
        for group in overlapping(self._memories):
            block = _spanning([self._memories[key] for key in group])
            self._blocks.update(dict.fromkeys(group, block))

    def reduce(self, value: Any) -> tuple[Any, ...] | None:
        """Return how to rebuild an array or a storage, if it shares its memory."""
        key = identity_of(value)
        block = self._blocks.get(key)
        if block is None:
            return None
        memory = self._memories[key]
        offset = memory.ctypes.data - block.ctypes.data
        if type(value) is np.ndarray:
            return _view, (block, offset, *_layout(value))
        return _storage, (block, offset, memory.nbytes, value.dtype)


def reduce_mapped(array: Any) -> tuple[Any, ...] | None:
    """Return how to map the same file, if a file holds the array's current values."""
    whole = array
    while isinstance(whole.base, np.ndarray):
        whole = whole.base
    if type(whole) is not np.memmap or not isinstance(whole.base, mmap) or whole.mode == "c":
        return None
    if whole.filename is None or not Path(whole.filename).is_file():
        return None
    mode = "r" if whole.mode == "r" else "r+"  # "w+" would empty the file.
    offset = whole.offset + array.ctypes.data - whole.ctypes.data
    return _mapped, (type(array), str(whole.filename), mode, offset, *_layout(array))


def _bounds(array: NDArray[Any]) -> tuple[int, int]:
    reaches = [(size - 1) * stride for size, stride in zip(array.shape, array.strides, strict=True)]
    first = array.ctypes.data
    start = first + sum(reach for reach in reaches if reach < 0)
    last = first + sum(reach for reach in reaches if reach > 0)
    return start, last + array.itemsize


def _spanning(arrays: list[NDArray[Any]]) -> NDArray[Any]:
    starts, ends = zip(*map(_bounds, arrays), strict=True)
    return bytes_at(min(starts), max(ends) - min(starts))


def _share_elements(arrays: list[NDArray[Any]]) -> bool:
    """False for the columns of a table, whose bounds overlap too."""
    if sum(array.nbytes for array in arrays) > _spanning(arrays).nbytes:
        return True
    return any(np.shares_memory(*pair) for pair in combinations(arrays[:_MAX_COMPARED], 2))


def bytes_at(address: int, size: int) -> NDArray[Any]:
    """View memory of the CPU. Keep its owner while using it."""
    memory = (ctypes.c_ubyte * size).from_address(address)
    return np.frombuffer(memoryview(memory), np.uint8)


def _layout(array: NDArray[Any]) -> tuple[Any, ...]:
    return array.shape, array.dtype, array.strides, array.flags.writeable


def _view(block: Any, offset: int, shape: Any, dtype: Any, strides: Any, writable: bool) -> Any:
    view = np.ndarray(shape, dtype, block, offset, strides)
    view.flags.writeable = writable
    return view


def _storage(block: NDArray[Any], offset: int, size: int, dtype: object) -> object:
    tensor = import_module("torch").frombuffer(block[offset : offset + size], dtype=dtype)
    return tensor._typed_storage()


def _mapped(kind: type, file: str, mode: Any, offset: int, *layout: Any) -> object:
    whole = _open_maps.get((file, mode))
    if whole is None:
        whole = _open_maps[file, mode] = np.memmap(file, mode=mode)
    if kind is np.ndarray:
        return _view(whole, offset, *layout)
    shape, dtype, strides, writable = layout
    view = np.ndarray.__new__(np.memmap, shape, dtype, whole, offset, strides)
    view.__array_finalize__(whole)  # which gives it the file's name and mode
    view.flags.writeable = writable
    return view
