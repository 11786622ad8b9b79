"""Save and load DTensors, which FSDP2 and tensor parallelism shard across ranks."""

from __future__ import annotations

import os
import secrets
import time
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gradsharding._site.model_files.reading import shape_of, whole
from gradsharding._site.pytorch.blocks import is_sharded, own_blocks, relative, split_part
from gradsharding.errors import UpdateError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator

    import torch

_WRITTEN = "written"
_POLL_SECONDS = 0.1
_SLOWEST_WRITER_HOURS = 2


def gathered(tensor: torch.Tensor) -> torch.Tensor:
    """Return the whole tensor. For a DTensor, all ranks must call this in the same order."""
    if not is_sharded(tensor):
        return tensor
    # A shard that is offloaded to the CPU must return to the device of its process group.
    return tensor.to(tensor.device_mesh.device_type).full_tensor()


def gathered_rows(tensor: torch.Tensor) -> Iterator[torch.Tensor]:
    """Yield a tensor's rows in order. A DTensor's come a few at a time, and others at once.

    For a DTensor, all ranks must exhaust these iterators in the same order.
    """
    import torch

    blocks = own_blocks(tensor) if is_sharded(tensor) else None
    if blocks is None or not tensor.numel() or tensor.device_mesh.get_coordinate() is None:
        yield gathered(tensor)
        return
    mesh = tensor.device_mesh
    for part in split_part(whole(tensor.shape), tensor.element_size()):
        rows = torch.zeros(shape_of(part), dtype=tensor.dtype, device=mesh.device_type)
        for block in blocks:
            if (own := block.within(part)) is not None:
                rows[relative(own.part, part)].copy_(own.values)
        # Only one rank has each byte, so the sum keeps every bit of any dtype. Unlike a gather,
        # it needs no padding for uneven shards.
        data = rows.view(-1).view(torch.uint8)
        for dimension, placement in enumerate(tensor.placements):
            if not placement.is_replicate():
                torch.distributed.all_reduce(data, group=mesh.get_group(dimension))
        yield rows


def local_parts(target: torch.Tensor, value: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Return this rank's part of a model's tensor, and the same part of a whole ``value``.

    This moves the whole value to the device, so use it only where ``own_blocks`` finds no blocks.
    """
    if not is_sharded(target):
        return target, value
    from torch.distributed.tensor import distribute_tensor

    # Each rank has read the file, so it can take its shard without communication.
    shards = distribute_tensor(value, target.device_mesh, target.placements, src_data_rank=None)
    return target.to_local(), shards.to_local()


def largest_mesh(tensors: Iterable[torch.Tensor]) -> Any:
    """Return the largest device mesh of the tensors, or None if none is sharded."""
    meshes = (tensor.device_mesh for tensor in tensors if is_sharded(tensor))
    return max(meshes, key=lambda mesh: mesh.size(), default=None)


def write_together(
    mesh: Any,
    path: str | os.PathLike[str],
    gathers: Iterable[Iterator[torch.Tensor]],
    write: Callable[[], Path],
) -> Path:
    """Call ``write`` on the lowest of the ranks that pass the same path, and wait for it.

    Args:
        mesh: The ranks that call this.
        path: The file that ``write`` writes.
        gathers: The iterators of ``gathered_rows`` that ``write`` reads, in its order.
        write: Writes the file.

    Raises:
        UpdateError: Another rank could not write its file.
    """
    import torch

    rank = torch.distributed.get_rank()
    destination = os.path.realpath(path)
    own_key = f"gradsharding/written/{secrets.token_hex(8)}"
    writers: dict[str, tuple[int, str]] = {}
    for other, file, key in sorted(_from_all(mesh, (rank, destination, own_key))):
        writers.setdefault(file, (other, key))
    is_writer = writers[destination] == (rank, own_key)
    store = torch.distributed.distributed_c10d._get_default_store()
    failure: Exception | None = None
    if is_writer:
        outcome = "it was interrupted"
        try:
            write()
            outcome = _WRITTEN
        except Exception as error:  # noqa: BLE001 - raised below, once no rank waits for this one
            failure = error
            outcome = str(error) or type(error).__name__
        finally:
            store.set(own_key, outcome.encode(errors="replace"))
    for rows in gathers:  # take part in what is left, which is everything unless this rank wrote
        for _ in rows:
            pass
    outcomes = {other: _await_outcome(store, other, key) for other, key in writers.values()}
    # One of the ranks may host the store, and must not exit before all have read it.
    _from_all(mesh, None)
    if failure is not None:
        raise failure
    for other, outcome in outcomes.items():
        if outcome != _WRITTEN:
            raise UpdateError(f"rank {other} could not write the update: {outcome}")
    return Path(path)


def _await_outcome(store: Any, writer: int, key: str) -> str:
    """Wait for a writer in PyTorch's key-value store.

    Under HSDP, only the writer's replica keeps pace with its disk. In a collective, the other
    replicas would wait for the whole file, and NCCL would end the job after ten minutes.
    """
    until = time.monotonic() + _SLOWEST_WRITER_HOURS * 3600
    # The store's own ``wait`` would block signals, and the other threads that use the store.
    while not store.check([key]):
        if time.monotonic() > until:
            raise UpdateError(
                f"rank {writer} has not written the update within {_SLOWEST_WRITER_HOURS} hours: "
                "check its output and its disk"
            )
        time.sleep(_POLL_SECONDS)
    return str(store.get(key).decode())


def _from_all(mesh: Any, value: Any) -> list[Any]:
    """Gather a value from each rank of a mesh, one dimension at a time."""
    import torch

    values = [value]
    for group in mesh.get_all_groups():
        parts: list[Any] = [None] * group.size()
        torch.distributed.all_gather_object(parts, values, group=group)
        values = [item for part in parts for item in part]
    return values
