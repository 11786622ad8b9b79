"""Keep the ranks of a site in step, and end all of them when one fails.

The ranks talk over a gloo group of their own. It works on the CPU whichever backend the model
uses, so a waiting rank neither occupies a GPU nor runs into NCCL's timeout. Only the model's values
travel between the devices, over the default group and once all ranks have arrived: gloo would send
a copy for every rank through TCP.

A slow rank is simply waited for. A rank that fails closes its connections, as the kernel does for a
killed one, which interrupts the others at once. It first leaves the cause in PyTorch's key-value
store, where they look it up.
"""

from __future__ import annotations

import json
import math
import secrets
import time
import zlib
from contextlib import suppress
from datetime import timedelta
from typing import TYPE_CHECKING, Any

import torch
import torch.distributed as dist

from gradsharding._site.pytorch.blocks import is_sharded
from gradsharding._site.training.errors import RankFailed, SeriesFailed
from gradsharding.errors import MemberRemoved, ResourceError, SettingsError, StoreError, UpdateError

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Sequence

_CPU = torch.device("cpu")
_SLOWEST_RANK = timedelta(hours=2)
"""How long the ranks wait for one that is alive, but does not make the same call."""
_FAREWELL_SECONDS = 5.0
_FAREWELL_POLL_SECONDS = 0.01
_KEPT_TYPES = (MemberRemoved, SeriesFailed, SettingsError, ResourceError, UpdateError, StoreError)
"""The errors of rank 0 that the other ranks raise with the same type."""


class Ranks:
    """The only process of a site that does not use ``torch.distributed``.

    Attributes:
        is_first: Whether this is rank 0, which talks to the store and has the files.
        is_alone: Whether there is no other rank.
    """

    is_first = True
    is_alone = True

    def from_first(self, call: str, compute: Callable[[], Any]) -> Any:  # noqa: ARG002
        """Run ``compute`` on rank 0, and return its JSON value or raise its error on every rank.

        No rank returns before all have arrived. ``call`` names what the user's program is doing,
        which must be the same on all of them.
        """
        return compute()

    def on_any(self, is_true: bool) -> bool:
        """Check whether a condition holds on any rank.

        Every rank must call this, after ``from_first``: it would hang if one were in another call.
        """
        return is_true

    def meet(self, tensors: Iterable[torch.Tensor]) -> None:
        """Wait for all ranks, and agree on the device on which ``share`` fills these tensors."""

    def share(
        self,
        read: Callable[[], torch.Tensor],
        shape: Sequence[int],  # noqa: ARG002
        dtype: torch.dtype,  # noqa: ARG002
    ) -> torch.Tensor:
        """Run ``read`` on rank 0, and return its values on every rank, on any device.

        Call ``meet`` first, and do nothing slow after it: the ranks may be waiting inside NCCL.
        """
        return read().contiguous()

    def close(self, error: BaseException | None) -> None:
        """Leave the other ranks, because of an error or at the end. Closing twice is harmless."""


class DistributedRanks(Ranks):
    """One of the ranks of the default process group."""

    is_alone = False

    def __init__(self) -> None:
        self._rank = dist.get_rank()
        self._size = dist.get_world_size()
        self.is_first = self._rank == 0
        self._group: Any = _new_group()
        self._device = _CPU
        self._shared_error: BaseException | None = None
        """The error that every rank is raising."""
        self._store: Any = None
        # The store outlives a site, and under torchrun even a restart of its processes.
        prefix = self.from_first("Site", lambda: f"gradsharding/{secrets.token_hex(8)}")
        self._store = dist.PrefixStore(prefix, dist.distributed_c10d._get_default_store())

    def from_first(self, call: str, compute: Callable[[], Any]) -> Any:
        """Share a value or an error. None, which is the usual value, takes only one collective."""
        message: dict[str, Any] = {}
        failure = None
        if self.is_first:
            try:
                if (value := compute()) is not None:
                    message = {"value": value}
            except Exception as error:  # noqa: BLE001 - raised below, once the others know it
                failure = error
                message = _describe(error)
        message = self._exchange(call, message)
        if "error" in message:
            self._shared_error = failure or _rebuild(message)
            raise self._shared_error
        return message.get("value")

    def _exchange(self, call: str, message: dict[str, Any]) -> dict[str, Any]:
        data = json.dumps(message).encode() if message else b""
        tag = zlib.crc32(call.encode())
        header = torch.tensor([len(data), tag, -tag], device="cpu")
        self._communicate(lambda: dist.all_reduce(header, dist.ReduceOp.MAX, self._group))
        length, highest_tag, negated_lowest_tag = header.tolist()
        if highest_tag != -negated_lowest_tag:
            self._shared_error = RankFailed(
                f"rank {self._rank} is in {call}, but another rank is in a different call of the "
                "Site: make the same calls on every rank, and give each the same number of batches"
            )
            raise self._shared_error
        if not length:
            return {}
        received = bytearray(data or length)
        buffer = torch.frombuffer(received, dtype=torch.uint8)
        self._communicate(lambda: dist.broadcast(buffer, 0, self._group))
        return dict(json.loads(received))

    def on_any(self, is_true: bool) -> bool:
        """Combine the ranks' conditions."""
        flag = torch.tensor([int(is_true)], device="cpu")
        self._communicate(lambda: dist.all_reduce(flag, dist.ReduceOp.MAX, self._group))
        return bool(flag.item())

    def meet(self, tensors: Iterable[torch.Tensor]) -> None:
        """Use the devices only if every rank has one, since all must choose the same group."""
        device = transfer_device(tensors)
        self._device = _CPU if self.on_any(device == _CPU) else device

    def share(
        self, read: Callable[[], torch.Tensor], shape: Sequence[int], dtype: torch.dtype
    ) -> torch.Tensor:
        """Send bytes, because no backend supports every dtype.

        A last byte says whether ``read`` has succeeded. Closing the gloo group would not release
        the ranks that wait in the default one.
        """
        size = math.prod(shape) * dtype.itemsize
        data = torch.zeros(size + 1, dtype=torch.uint8, device=self._device)
        values = data[:size].view(dtype).view(tuple(shape))
        try:
            if self.is_first:
                values.copy_(read())
                data[size] = 1
        finally:
            self._communicate(lambda: dist.broadcast(data, 0, self._group_of_device()))
        if not data[size].item():
            # This raises RankFailed with the cause, as soon as rank 0 has left.
            self.meet([])
        return values

    def _group_of_device(self) -> Any:
        return self._group if self._device == _CPU else dist.group.WORLD

    def _communicate(self, collective: Callable[[], object]) -> None:
        try:
            collective()
        except RuntimeError as error:
            detail = str(error)
        else:
            return
        # Not chained: that traceback refers to the group, whose connections would then stay open.
        unknown = f"another rank was killed, or has left the Site: see its output ({detail})"
        raise RankFailed(self._recorded_cause() or unknown)

    def _recorded_cause(self) -> str | None:
        with suppress(RuntimeError):  # the store may have ended with its rank
            if self._store is not None and self._store.check(["cause"]):
                return str(self._store.get("cause").decode())
        return None

    def close(self, error: BaseException | None) -> None:
        """Close the connections, so that no other rank keeps waiting for this one."""
        if self._group is None:
            return
        if error is not None and error is not self._shared_error:
            self._report(error)
            self._disconnect()
        # Closing a connection may discard the last message, and this rank may host the store.
        self._await_others()
        self._disconnect()

    def _report(self, error: BaseException) -> None:
        """Record the first failure. A later one is usually its effect, such as a broken all-reduce."""
        if isinstance(error, RankFailed):
            return
        own = _failure_of(self._rank, error)
        with suppress(RuntimeError):
            first = self._store.compare_set("cause", "", own).decode()
            if first != own:
                error.add_note(f"Before this, {first}")

    def _await_others(self) -> None:
        until = time.monotonic() + _FAREWELL_SECONDS
        with suppress(RuntimeError):
            closed = self._store.add("closed", 1)
            while closed < self._size and time.monotonic() < until:
                time.sleep(_FAREWELL_POLL_SECONDS)
                closed = self._store.add("closed", 0)

    def _disconnect(self) -> None:
        if self._group is not None and dist.is_initialized():
            with suppress(ValueError):  # the program has replaced its process groups
                dist.destroy_process_group(self._group)
        self._group = None


def join_ranks() -> Ranks:
    """Connect to the other ranks of the default process group, if there are any."""
    if dist.is_available() and dist.is_initialized() and dist.get_world_size() > 1:
        return DistributedRanks()
    return Ranks()


def transfer_device(tensors: Iterable[torch.Tensor]) -> torch.device:
    """Return the tensors' first accelerator that the default group supports, or else the CPU."""
    backends = dist.get_backend_config().split(",")  # such as "cpu:gloo,cuda:nccl"
    accelerators = {backend.partition(":")[0] for backend in backends} - {"cpu"}
    for tensor in tensors:
        device = tensor.device
        if is_sharded(tensor) and device == _CPU:  # its shard may be offloaded
            device = torch.device(tensor.device_mesh.device_type)
        if device.type in accelerators:
            return device
    return _CPU


def _new_group() -> Any:
    try:
        return dist.new_group(backend="gloo", timeout=_SLOWEST_RANK)
    except RuntimeError as error:
        raise SettingsError(
            "the ranks cannot connect with gloo, which a Site needs beside the model's backend: "
            f"set GLOO_SOCKET_IFNAME to the network interface between the nodes ({error})"
        ) from error


def _failure_of(rank: int, error: BaseException) -> str:
    return f"rank {rank} failed with {type(error).__name__}: {error}"


def _describe(error: Exception) -> dict[str, Any]:
    if isinstance(error, MemberRemoved):
        return {"error": str(error), "type": MemberRemoved.__name__, "cause": error.cause}
    for kind in _KEPT_TYPES:
        if isinstance(error, kind):
            return {"error": str(error), "type": kind.__name__}
    return {"error": _failure_of(0, error), "type": RankFailed.__name__}


def _rebuild(message: dict[str, Any]) -> Exception:
    if message["type"] == MemberRemoved.__name__:
        return MemberRemoved(message["error"], message["cause"])
    kinds = {kind.__name__: kind for kind in (*_KEPT_TYPES, RankFailed)}
    return kinds[message["type"]](message["error"])
