"""Move tensors between memory and files, and detect those that share memory."""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING, Any, NamedTuple

from gradsharding._site.model_files.reading import shape_of, whole
from gradsharding._site.model_files.writing import PIECE_BYTES, dtype_in_files, pieces
from gradsharding._site.pytorch.blocks import is_sharded
from gradsharding.errors import UpdateError
from gradsharding.formats import quoted
from gradsharding.formats.header import IN_MEMORY

if TYPE_CHECKING:
    from collections.abc import Callable, Container, Iterable, Iterator, Mapping, Sequence

    import torch

    from gradsharding._site.model_files.reading import Part, StoredTensor
    from gradsharding_reducer.elements import Bytes


class Converted(NamedTuple):
    """A tensor that is computed from others only when it is needed, so that few exist at a time.

    Attributes:
        dtype: Its safetensors dtype.
        shape: Its shape.
        compute: Returns its values. For DTensors, all ranks must call this in the same order.
    """

    dtype: str
    shape: tuple[int, ...]
    compute: Callable[[], torch.Tensor]


if TYPE_CHECKING:
    Source = StoredTensor | Converted
    Reader = Callable[[Part], torch.Tensor]


def identity(tensor: torch.Tensor | Converted) -> tuple[Any, ...]:
    """Return a key that is equal for identical views of the same memory.

    Raises:
        UpdateError: The tensor hides its memory, so it would look tied to all others of its shape.
    """
    if isinstance(tensor, Converted):
        return ("no memory of its own", id(tensor))
    tensor = _values_of(tensor)
    if is_sharded(tensor):
        # All ranks must find the same ties, and a rank's shard may be empty and have no address.
        local = _values_of(tensor.to_local())
        return (local.untyped_storage()._cdata, local.storage_offset(), tensor.shape)
    if not tensor.numel() or tensor.is_meta or str(tensor.layout) != "torch.strided":
        return ("no memory of its own", id(tensor))
    if not tensor.data_ptr():
        raise UpdateError(
            f"the model has a {type(tensor).__name__} of shape {list(tensor.shape)} on "
            f"{tensor.device} without a memory address, so its tied weights cannot be identified: "
            "convert such weights to plain tensors on a CPU or GPU first"
        )
    return (tensor.device, tensor.data_ptr(), tensor.dtype, tensor.shape, tensor.stride())


def _values_of(tensor: torch.Tensor) -> torch.Tensor:
    """Look inside the subclasses that keep their values in another tensor, as torchao's do."""
    while hasattr(tensor, "__tensor_flatten__") and not is_sharded(tensor):
        attributes, _ = tensor.__tensor_flatten__()
        inner = [getattr(tensor, attribute) for attribute in attributes]
        if not inner:
            break
        # The others are scales and caches, which ``detach`` may drop.
        tensor = max(inner, key=lambda part: part.nbytes)
    return tensor


def _wraps_codes(tensor: torch.Tensor) -> bool:
    """Check for a subclass that looks like floating-point weights, but holds quantized ones."""
    return bool(_values_of(tensor).dtype != tensor.dtype)


def check_assignable(tensor: torch.Tensor, name: str) -> None:
    """Raise UpdateError for a quantized subclass, unless it can quantize new values itself."""
    import torch

    if not _wraps_codes(tensor):
        return
    values = torch.ones(tensor.shape, dtype=tensor.dtype, device=tensor.device)
    try:
        tensor.clone().copy_(values)
    except (AssertionError, AttributeError, NotImplementedError, ValueError) as error:
        raise _quantized_error(tensor, name) from error


def _quantized_error(tensor: torch.Tensor, name: str) -> UpdateError:
    return UpdateError(
        f"tensor {quoted(name)} is a quantized {type(tensor).__name__}: "
        "create the model without quantization, or exchange only an adapter"
    )


def without_ties[T: "torch.Tensor | Converted"](
    tensors: Mapping[str, T], order: Iterable[str], base: Container[str]
) -> dict[str, T]:
    """Keep tied tensors under the names that the base has, or else under the first in ``order``."""
    kept = {name for name in tensors if name in base}
    written = {identity(tensors[name]) for name in kept}
    for name in order:
        if name in tensors and (memory := identity(tensors[name])) not in written:
            written.add(memory)
            kept.add(name)
    return {name: tensor for name, tensor in tensors.items() if name in kept}


def dtype_of(tensor: torch.Tensor | Converted, name: str) -> str:
    """Return the safetensors dtype. Raises UpdateError if a file cannot hold the tensor."""
    if isinstance(tensor, Converted):
        return tensor.dtype
    if tensor.is_meta or str(tensor.layout) != "torch.strided":
        raise UpdateError(
            f"tensor {quoted(name)} is a meta or sparse tensor: "
            "convert it to a dense tensor on a real device first"
        )
    if _wraps_codes(tensor):
        raise _quantized_error(tensor, name)
    return dtype_in_files(str(tensor.dtype).removeprefix("torch."), name)


def torch_dtype(dtype: str) -> torch.dtype:
    """Return the dtype for a safetensors name."""
    import torch

    return getattr(torch, IN_MEMORY[dtype])


def chunks(
    rows: Iterable[torch.Tensor], base: StoredTensor | None, chunk_bytes: int
) -> Iterator[memoryview]:
    """Yield the elements, minus the base, in C order as bytes. Assumes a little-endian machine.

    Args:
        rows: A tensor's consecutive pieces, in C order.
        base: The tensor to subtract.
        chunk_bytes: How much to copy from a device at a time.
    """
    import torch

    if base is not None:
        chunk_bytes = min(chunk_bytes, PIECE_BYTES)
    done = 0
    for tensor in rows:
        for piece in pieces(tensor.shape, tensor.element_size(), chunk_bytes):
            chunk = tensor[piece].to("cpu").resolve_conj().resolve_neg().contiguous().reshape(-1)
            if not chunk.numel():
                continue
            if base is not None:
                data = base.read_range(done, done + chunk.numel())
                done += chunk.numel()
                start = _from_bytes(data, base.dtype, chunk.shape).to(chunk.dtype)
                # An unchanged infinity, as in a mask, has the difference 0 instead of NaN.
                chunk = (chunk - start).masked_fill_(start.isinf() & (chunk == start), 0)
            # One element counts as contiguous with any stride, but a view needs a last stride of 1.
            yield memoryview(chunk.unsqueeze(-1).view(torch.uint8).numpy().reshape(-1))


def reader_of(source: Source) -> Reader:
    """Return a function that reads parts of a tensor. It holds a converted tensor whole."""
    if isinstance(source, Converted):
        values = source.compute()
        return lambda part: values[part]
    return partial(read_part, source)


def read_part(tensor: StoredTensor, part: Part) -> torch.Tensor:
    """Read a part of a file's tensor into the CPU's memory. Raises UpdateError if the file changed."""
    return _from_bytes(tensor.read_part(part), tensor.dtype, shape_of(part))


def read_whole(tensor: StoredTensor) -> torch.Tensor:
    """Read all of a file's tensor, as ``read_part`` does."""
    return read_part(tensor, whole(tensor.shape))


def _from_bytes(data: Bytes, dtype: str, shape: Sequence[int]) -> torch.Tensor:
    import torch

    if not data.size:  # torch cannot view an empty array as another dtype
        return torch.empty(shape, dtype=torch_dtype(dtype), device="cpu")
    return torch.from_numpy(data).view(torch_dtype(dtype)).reshape(shape)
