"""Load a model file as memory-mapped numpy arrays, which are read on access."""

from __future__ import annotations

import errno
import sys
from pathlib import Path
from typing import IO, TYPE_CHECKING, Any

from gradsharding._site.model_files.file_errors import retry_if_stale
from gradsharding.errors import UpdateError
from gradsharding.formats.header import IN_MEMORY

if TYPE_CHECKING:
    import os

    from numpy.typing import NDArray

NO_MAPPING = (errno.ENODEV, errno.ENOSYS, errno.ENOTSUP, errno.EINVAL)
"""How network, cluster and FUSE file systems report that they cannot map a file."""


def load(path: str | os.PathLike[str]) -> dict[str, NDArray[Any]]:
    """Load the tensors of a model file as read-only, memory-mapped arrays.

    On Windows they are read into memory, because a mapped file could not be replaced by the next
    download while any tensor is alive. They are also read into memory if the file system does not
    support ``mmap``. The encoded tensors of a delta are decoded into memory.

    Args:
        path: A ``.safetensors`` or ``.npy`` file, an index, or a folder with one of these.

    Returns:
        The arrays by name. Those of a saved list are in the list's order, and those of a series'
        model in the order of its initial one.

    Raises:
        UpdateError: The file is invalid or a patch, or uses bfloat16 and ml_dtypes is not
            installed.
    """
    return retry_if_stale(lambda: _load(path), Path(path))


def _load(path: str | os.PathLike[str]) -> dict[str, NDArray[Any]]:
    import numpy as np

    from gradsharding._site.model_files.locating import locate
    from gradsharding._site.model_files.reading import decoded_tensors
    from gradsharding.formats.metadata.loaders import ORDER
    from gradsharding.formats.metadata.order import in_marked_order, in_unmarked_order

    model = locate(path)
    arrays: dict[str, NDArray[Any]] = {}
    decoded = decoded_tensors(model.headers)
    for path, header in model.headers.items():
        with Path(path).open("rb") as file:
            data = map_or_read(file, header.data_start)
        if sys.platform == "win32":
            data = np.array(data)
            data.flags.writeable = False
        for tensor in header.tensors:
            values = decoded.get(tensor.name, data[tensor.start : tensor.end])
            values.flags.writeable = False
            arrays[tensor.name] = values.view(numpy_dtype(tensor.dtype)).reshape(tensor.shape)
    names = in_marked_order(in_unmarked_order(arrays), model.metadata.get(ORDER, ""))
    return {name: arrays[name] for name in names}


def map_or_read(file: IO[bytes], start: int = 0) -> NDArray[Any]:
    """Map a file from ``start`` on, or read it into memory if its file system lacks ``mmap``."""
    import numpy as np

    try:
        return np.memmap(file, np.uint8, "r", start)
    except OSError as error:
        if error.errno not in NO_MAPPING:
            raise
    file.seek(start)
    return np.frombuffer(file.read(), np.uint8)


def numpy_dtype(name: str) -> Any:
    """Return the dtype for a safetensors name. Raises UpdateError if it needs ml_dtypes."""
    import numpy as np

    if name != "BF16":
        return np.dtype(IN_MEMORY[name]).newbyteorder("<")
    try:
        import ml_dtypes
    except ModuleNotFoundError:
        raise UpdateError("numpy needs ml_dtypes for bfloat16: pip install ml_dtypes") from None
    return ml_dtypes.bfloat16
