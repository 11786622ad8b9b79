"""Find misplaced tensors without a GPU, by marking some of the CPU's storages as "cuda".

Values are computed as usual, so a whole round can run. The mode applies only to the thread that
enters it, and does not see inside ``backward`` or a DTensor.
"""

import torch
from torch.overrides import TorchFunctionMode
from torch.utils._pytree import tree_leaves

GPU = torch.device("cuda", 0)

_PROPERTIES = {"device": GPU, "is_cuda": True, "is_cpu": False}
_INDEXING = ("__getitem__", "__setitem__")


class Misplaced(BaseException):
    """An operation would fail on a GPU. No ``except Exception`` of the product can hide this."""


class PretendGpu(TorchFunctionMode):
    """Reject mixed operands and ``numpy()`` as CUDA does, and float64 as Apple's GPUs do."""

    def place(self, model):
        """Move a module to the GPU."""
        _mark([*model.parameters(), *model.buffers()])
        return model

    def __torch_function__(self, func, types, args=(), kwargs=None):
        kwargs = dict(kwargs or {})
        name = func.__self__.__name__ if func.__name__ == "__get__" else func.__name__
        if name in ("to", "cpu", "cuda"):
            return _move(name, *args, **kwargs)
        if name == "copy_":
            return func(*args, **kwargs)
        operands = _tensors_in((args, kwargs))
        is_on_gpu = any(map(_is_marked, operands))
        if is_on_gpu:
            if name in _PROPERTIES:
                return _PROPERTIES[name]
            _check(name, operands, kwargs)
        if kwargs.get("device") is not None:
            is_on_gpu = torch.device(kwargs["device"]).type == "cuda"
            if is_on_gpu:
                kwargs["device"] = "cpu"
        result = func(*args, **kwargs)
        if is_on_gpu:
            _mark(result)
        return result


def _check(name, operands, options):
    if name in ("numpy", "__array__") and not options.get("force"):
        raise Misplaced("NumPy cannot read a tensor on the GPU")
    if name in _INDEXING and _is_marked(operands[0]):
        return  # indices may be on the CPU
    is_in_place = name.endswith("_") and not name.endswith("__")
    if is_in_place and not _is_marked(operands[0]):
        raise Misplaced(f"{name} writes a result from the GPU to the CPU")
    if any(tensor.ndim and not _is_marked(tensor) for tensor in operands):
        raise Misplaced(f"{name} has operands on both the GPU and the CPU")


def _move(name, tensor, *args, copy=False, **kwargs):
    if name == "to":
        device, dtype, *_ = torch._C._nn._parse_to(*args, **kwargs)
    else:
        device, dtype = torch.device(name), None
    if device is not None and device.type == "meta":
        return tensor.to(device, dtype)
    if others := _tensors_in(args):
        is_for_gpu = _is_marked(others[0])
    elif device is None:
        is_for_gpu = _is_marked(tensor)
    else:
        is_for_gpu = device.type == "cuda"
    moved = tensor.to(dtype or tensor.dtype, copy=copy or is_for_gpu != _is_marked(tensor))
    if is_for_gpu:
        _mark(moved)
    return moved


def _tensors_in(value):
    return [leaf for leaf in tree_leaves(value) if isinstance(leaf, torch.Tensor)]


def _is_marked(tensor):
    return hasattr(tensor.untyped_storage(), "is_on_pretend_gpu")


def _mark(value):
    for tensor in _tensors_in(value):
        if tensor.dtype == torch.float64:
            raise Misplaced("not every GPU supports float64")
        # PyTorch keeps one Python object per storage, so every view has the mark.
        tensor.untyped_storage().is_on_pretend_gpu = True
