"""Keep earlier values of a rank's local tensors, in a file because they may be large."""

from __future__ import annotations

import hashlib
import tempfile
from contextlib import suppress
from typing import IO, TYPE_CHECKING, NamedTuple

import torch

from gradsharding._site.pytorch.blocks import own_pieces
from gradsharding._site.training.carried.tensor_memory import count_non_finite

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping


class _Saved(NamedTuple):
    offset: int
    layout: list[tuple[torch.dtype, torch.Size]]
    digest: bytes
    non_finite: int


class LocalValues:
    """A copy of some tensors. They are found by name, since a module may replace its buffers."""

    def __init__(self) -> None:
        self._file: IO[bytes] | None = None
        self._saved: dict[str, _Saved] = {}

    def save(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Replace the copy. Raises OSError if the temporary folder has no space for it."""
        self.close()
        if not tensors:
            return
        self._file = tempfile.TemporaryFile()  # noqa: SIM115 - closed by ``close``
        saved = {}
        for name, tensor in tensors.items():
            offset = self._file.tell()
            self._file.writelines(_chunks(tensor))
            saved[name] = _Saved(offset, _layout(tensor), _digest(tensor), count_non_finite(tensor))
        self._file.flush()
        self._saved = saved

    def changed(self, tensors: Mapping[str, torch.Tensor]) -> list[str]:
        """List the tensors that differ from their copies, but not in dtype or shape."""
        return [
            name
            for name, saved in self._saved.items()
            if name in tensors
            and _layout(tensors[name]) == saved.layout
            and _digest(tensors[name]) != saved.digest
        ]

    def has_diverged(self, name: str, tensor: torch.Tensor) -> bool:
        """Check for new NaNs or infinities. Those of a mask were there before."""
        return count_non_finite(tensor) > self._saved[name].non_finite

    def restore(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Put the copied values back."""
        for name in self.changed(tensors):
            assert self._file is not None
            self._file.seek(self._saved[name].offset)
            for piece in own_pieces(tensors[name]):
                values = torch.empty(piece.shape, dtype=piece.dtype, device="cpu")
                self._file.readinto(_bytes_of(values))  # type: ignore[attr-defined]
                piece.copy_(values)
        torch.clear_autocast_cache()  # which holds casts of the discarded values

    def close(self) -> None:
        """Delete the copy."""
        if self._file is not None:
            with suppress(OSError):  # closing repeats a write that has failed
                self._file.close()
        self._file = None
        self._saved = {}


def _layout(tensor: torch.Tensor) -> list[tuple[torch.dtype, torch.Size]]:
    return [(piece.dtype, piece.shape) for piece in own_pieces(tensor)]


def _digest(tensor: torch.Tensor) -> bytes:
    digest = hashlib.sha256()
    for chunk in _chunks(tensor):
        digest.update(chunk)
    return digest.digest()


def _chunks(tensor: torch.Tensor) -> Iterator[memoryview]:
    for piece in own_pieces(tensor):
        yield _bytes_of(piece.to("cpu").clone(memory_format=torch.contiguous_format))


def _bytes_of(values: torch.Tensor) -> memoryview:
    return memoryview(values.view(-1).view(torch.uint8).numpy())
