"""Recognize local models in formats that cannot be read, and say how to convert them.

Rounds must not use these messages: their rejection text is part of a stored plan's digest.
"""

import re
from pathlib import Path
from typing import NamedTuple

from gradsharding.errors import UpdateError

TENSORFLOW_FIX = "load the model and write a .safetensors file with gradsharding.numpy.save_update"

_FRONT_BYTES = 512
NATIVE = re.compile(rb".{7}\0\{|\x93NUMPY", re.DOTALL)
"""The start of a safetensors or .npy file, which is usable under any name."""

_ZIP = rb"PK\x03\x04.{26}"
"""A zip archive, up to the name of its first member."""

_NEVER = "(?!)"
_SAVE_KERAS = "gradsharding.keras.save_update(model, PATH, num_examples=N)"
_FROM_SOURCE = (
    "save the model that it was exported from with gradsharding.torch.save_update or "
    "gradsharding.numpy.save_update"
)


class _Format(NamedTuple):
    """A format, with patterns for the end of its file names and the start of its content."""

    description: str
    name: str
    content: bytes
    fix: str


_FOREIGN = (
    _Format("a Git LFS pointer", _NEVER, rb"version https://git-lfs", "fetch it with git lfs pull"),
    _Format(
        "a Keras model",
        r"\.keras",
        _ZIP + rb"metadata\.json",
        f"load it with keras.saving.load_model, then call {_SAVE_KERAS}",
    ),
    _Format(
        "in HDF5 format",
        r"\.(h5|hdf5)",
        rb"\x89HDF\r\n\x1a\n",
        f"if Keras wrote it, load it with model.load_weights, then call {_SAVE_KERAS}",
    ),
    _Format(
        "in PyTorch's distributed checkpoint format (.distcp)",
        r"\.distcp|^\.metadata",
        rb"\x80.{0,16}torch\.distributed\.checkpoint",
        "convert the checkpoint's folder with python -m torch.distributed.checkpoint.format_utils "
        "dcp_to_torch FOLDER model.pt",
    ),
    _Format("a TensorFlow SavedModel", r"^saved_model\.pb(txt)?", b"(?!)", TENSORFLOW_FIX),
    _Format(
        "a TensorFlow checkpoint",
        r"\.ckpt(-[0-9]+)?\.(index|meta)|\.data-[0-9]{5}-of-[0-9]{5}",
        b"(?!)",
        TENSORFLOW_FIX,
    ),
    _Format(
        "a Flax msgpack checkpoint",
        r"\.msgpack",
        rb"[\x81-\x8f][\xa3-\xbf][a-z_]{3}",  # a map whose first key is a word
        "read it with flax.serialization.msgpack_restore, then call gradsharding.jax.save_update",
    ),
    _Format(
        "an Orbax checkpoint",
        r"^_CHECKPOINT_METADATA|\.ocdbt",
        b"(?!)",
        "restore it with Orbax, then call gradsharding.jax.save_update",
    ),
    _Format("a GGUF model", r"\.gguf", b"GGUF", _FROM_SOURCE),
    # The content is the IR version, then the producer's name.
    _Format("an ONNX model", r"\.onnx([._]data)?", rb"\x08[\x03-\x1f]\x12.\w{3}", _FROM_SOURCE),
    _Format("a TensorFlow Lite model", r"\.tflite", rb".{4}TFL3", _FROM_SOURCE),
)

_CONVERTIBLE = (
    _Format(
        "a PyTorch checkpoint",
        _NEVER,
        _ZIP + rb"[^/\0]*/data\.pkl|\x80\x02\x8a\x0al\xfc\x9cF",
        "load it with torch.load, then call gradsharding.torch.save_update. "
        "Commands convert it if its name ends with .pt",
    ),
    _Format(
        "a NumPy archive",
        _NEVER,
        _ZIP + rb"[^\0]*\.npy",
        "load it with numpy.load, then call gradsharding.numpy.save_update. "
        "Commands convert it if its name ends with .npz",
    ),
)
"""Formats that clients convert, but only under their usual names, and that loaders never read."""


def check_file(path: Path, *, is_converted: bool = False) -> None:
    """Raise UpdateError if a file is in a known format other than safetensors and ``.npy``.

    Args:
        path: The file. One that is missing or unreadable is left for the caller to report.
        is_converted: The caller converts the file, so it may be a PyTorch or NumPy archive.
    """
    first = _front(path)
    if NATIVE.match(first):
        return
    # TensorFlow names a checkpoint by the prefix of its files.
    is_prefix = not first and not path.exists() and Path(f"{path}.index").exists()
    found = (
        _by_content(first, _FOREIGN)
        # The name goes before the convertible formats, as a .distcp file starts like torch.save's.
        or _by_name(".ckpt.index" if is_prefix else path.name)
        or _by_content(first, () if is_converted else _CONVERTIBLE)
    )
    if found is not None:
        raise UpdateError(f"the file {path} is {found.description}: {found.fix}")


def check_folder(folder: Path) -> None:
    """Raise UpdateError if a folder or a direct subfolder holds a model in a foreign format.

    Call this only if the folder has no usable weights, since many have several formats.
    """
    for pattern in ("*", "*/*"):
        for path in sorted(folder.glob(pattern)):
            if not path.name.startswith("._") and (found := _by_name(path.name)) is not None:
                raise UpdateError(
                    f"the model in the folder {folder} ({path.relative_to(folder).as_posix()!r}) "
                    f"is {found.description}: {found.fix}"
                )


def _by_name(name: str) -> _Format | None:
    return next(
        (foreign for foreign in _FOREIGN if re.search(f"(?i)(?:{foreign.name})$", name)), None
    )


def _by_content(first: bytes, formats: tuple[_Format, ...]) -> _Format | None:
    return next(
        (foreign for foreign in formats if re.match(foreign.content, first, re.DOTALL)), None
    )


def _front(path: Path) -> bytes:
    try:
        if path.is_file():  # reading from a pipe would block, or consume its data
            with path.open("rb") as file:
                return file.read(_FRONT_BYTES)
    except OSError:
        pass
    return b""
