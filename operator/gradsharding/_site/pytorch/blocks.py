"""Find which parts of a tensor this process holds, and where they are in its memory."""

from __future__ import annotations

import itertools
import math
from typing import TYPE_CHECKING, Any, NamedTuple

from gradsharding._site.model_files.reading import Part, shape_of, whole
from gradsharding._site.model_files.writing import PIECE_BYTES, pieces
from gradsharding.errors import UpdateError

if TYPE_CHECKING:
    from collections.abc import Iterator, Sequence

    import torch

_SHARDS = ("Shard", "_StridedShard")
"""FSDP2 uses the second for a dimension that tensor parallelism has sharded already."""


class Block(NamedTuple):
    """A part of a whole tensor, and a view of the memory in which this process keeps it."""

    part: Part
    values: torch.Tensor

    def within(self, outer: Part) -> Block | None:
        """Return what lies in another part of the whole tensor, or None if nothing does."""
        common = tuple(
            slice(max(own.start, other.start), min(own.stop, other.stop))
            for own, other in zip(self.part, outer, strict=True)
        )
        if any(size <= 0 for size in shape_of(common)):
            return None
        return Block(common, self.values[relative(common, self.part)])

    def split(self) -> Iterator[Block]:
        """Yield the block a few rows at a time."""
        for part in split_part(self.part, self.values.element_size()):
            yield Block(part, self.values[relative(part, self.part)])


def is_sharded(tensor: torch.Tensor) -> bool:
    """Check for a DTensor without importing ``torch.distributed``, which a build may lack."""
    return any(kind.__name__ == "DTensor" for kind in type(tensor).__mro__)


def split_part(part: Part, item_bytes: int) -> Iterator[Part]:
    """Split a part into pieces of at most ``PIECE_BYTES``, in C order."""
    for piece in pieces(shape_of(part), item_bytes, PIECE_BYTES):
        cut = [
            slice(outer.start + span.start, outer.start + span.stop)
            for span, outer in zip(piece, part, strict=False)
        ]
        yield (*cut, *part[len(piece) :])


def relative(part: Part, outer: Part) -> Part:
    """Return the position of a part within one that contains it."""
    return tuple(
        slice(span.start - around.start, span.stop - around.start)
        for span, around in zip(part, outer, strict=True)
    )


def own_blocks(tensor: torch.Tensor) -> list[Block] | None:
    """List what this process holds of a tensor, without communication.

    Returns:
        One block for a plain tensor, and none for an empty shard. None, on every rank alike, if
        the tensor must be handled whole: with a placement such as ``Partial`` its values are not
        in any one place, and a tensor subclass may not support slicing.

    Raises:
        UpdateError: The local shard does not have the shape that its placements imply.
    """
    import torch

    local = tensor.to_local() if is_sharded(tensor) else tensor
    if type(local) is not torch.Tensor or local.is_quantized:
        return None
    if not is_sharded(tensor):
        return [Block(whole(tensor.shape), tensor)]
    kinds = {type(placement).__name__ for placement in tensor.placements}
    if not kinds <= {*_SHARDS, "Replicate"}:
        return None
    coordinate = tensor.device_mesh.get_coordinate()
    if coordinate is None:  # this rank is not in the mesh
        return []
    spans = _own_spans(tensor.shape, tensor.placements, tensor.device_mesh.shape, coordinate)
    expected = [sum(shape_of(own)) for own in spans]
    if not math.prod(expected) and not local.numel():
        return []
    if expected != list(local.shape):
        raise UpdateError(
            f"a DTensor of shape {list(tensor.shape)} has a shard of shape {list(local.shape)} on "
            f"this rank, but its placements imply {expected}: shard it with distribute_tensor"
        )
    in_whole = itertools.product(*spans)
    in_local = itertools.product(*map(_packed, spans))
    return [Block(part, local[place]) for part, place in zip(in_whole, in_local, strict=True)]


def own_pieces(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yield small, dense views that cover this rank's values of any kind of tensor."""
    import torch

    if is_sharded(tensor):
        yield from own_pieces(tensor.to_local())
    elif hasattr(tensor, "__tensor_flatten__"):  # a wrapper, such as torchao's 8-bit moments
        names, _ = tensor.__tensor_flatten__()
        for name in names:
            yield from own_pieces(getattr(tensor, name))
    elif tensor.is_sparse:
        yield from own_pieces(tensor._values())
    elif tensor.layout == torch.strided and tensor.numel() and not tensor.is_meta:
        for block in Block(whole(tensor.shape), tensor.detach()).split():
            yield block.values


def _own_spans(
    shape: Sequence[int],
    placements: Sequence[Any],
    mesh_shape: Sequence[int],
    coordinate: Sequence[int],
) -> list[tuple[slice, ...]]:
    """Return the spans of each dimension that the rank at a coordinate of the mesh holds."""
    spans: list[tuple[slice, ...]] = [(span,) for span in whole(shape)]
    for placement, ranks, rank in zip(placements, mesh_shape, coordinate, strict=True):
        if type(placement).__name__ not in _SHARDS:
            continue
        # A strided shard is this rank's chunk of each of several groups. A plain one has one group.
        count = int(getattr(placement, "split_factor", 1))
        groups = [_chunk(spans[placement.dim], count, group) for group in range(count)]
        spans[placement.dim] = tuple(
            span for group in groups for span in _chunk(group, ranks, rank)
        )
    return spans


def _chunk(spans: tuple[slice, ...], count: int, number: int) -> tuple[slice, ...]:
    """Return one of ``count`` chunks of the joined spans, whose sizes are ``torch.chunk``'s."""
    size = math.ceil(sum(shape_of(spans)) / count)
    chunk = []
    for span, place in zip(spans, _packed(spans), strict=True):
        start = max(place.start, number * size)
        stop = min(place.stop, (number + 1) * size)
        if start < stop:
            shift = span.start - place.start
            chunk.append(slice(start + shift, stop + shift))
    return tuple(chunk)


def _packed(spans: tuple[slice, ...]) -> list[slice]:
    """Return the positions of the spans once they are joined."""
    borders = itertools.accumulate(shape_of(spans), initial=0)
    return [slice(start, stop) for start, stop in itertools.pairwise(borders)]
