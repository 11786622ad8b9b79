"""Convert PyTorch checkpoints and ``.npz`` archives to safetensors on the client.

Rounds never parse pickle. Here it is read only by the restricted loader of PyTorch. The versions
in which that loader could run code (CVE-2025-32434) do not exist for our Python.
"""

import errno
import mmap
import os
import re
from collections.abc import Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from gradsharding._shared.documents.site_failure import ENLARGE_VOLUME, is_in_pod
from gradsharding._shared.text import and_more
from gradsharding._site.model_files.file_errors import naming
from gradsharding._site.model_files.filesystem import explain_full_disk
from gradsharding._site.model_files.mapped import NO_MAPPING
from gradsharding._site.transport.sources.shards import OpenFiles
from gradsharding.errors import ModelWarning, UpdateError
from gradsharding.errors.reason import WarningCode
from gradsharding.formats import HEADER_LIMIT, foreign, npy, quoted
from gradsharding.formats.checkpoint import Index, check_complete, index_document
from gradsharding.formats.header import check_header_length, listed

CONVERTED_SUFFIXES = (".pt", ".pth", ".pth.tar", ".bin", ".ckpt", ".npz")
PICKLE_INDEX = ".bin.index.json"
"""Suffix of the index of a sharded ``pytorch_model.bin``."""

SHARD = re.compile(r"[-_][0-9]+[-_]of[-_]0*([2-9]|[1-9][0-9]+)\.", re.IGNORECASE)
"""Matches the name of one of several files of a checkpoint, in any format."""

_FLAT = (".npz", ".npy", PICKLE_INDEX)
"""Suffixes of the converted formats that cannot nest state dicts."""
_ZIP = b"PK"
_REORDERED_NPY = re.compile(rb"\x93NUMPY.*?('fortran_order': True|'descr': '>)", re.DOTALL)
_PICKLE = b"\x80"
_EXCLUDE_ADVICE = " If that is intended, add them to exclude."
"""Ends the warnings of ``save_update``. An upload has no such option."""
_SAVE_UPDATE = "gradsharding.torch.save_update(model, 'update.safetensors', num_examples=N)"

SEPARATOR = "::"
"""``FILE::KEY`` selects one of the state dicts in a PyTorch checkpoint."""


def needs_conversion(path: Path) -> bool:
    """Check whether a file must be converted. Raises UpdateError for a foreign format.

    Here and in ``converted``, the path may end with ``::KEY`` to select a nested state dict.
    """
    file, key = split_selection(path)
    if key is not None:
        if file.is_file() and needs_conversion(file) and not file.name.lower().endswith(_FLAT):
            return True
        raise UpdateError(
            f"cannot select {quoted(key)} in the file {file}: {SEPARATOR}KEY applies only to a "
            "single PyTorch checkpoint, such as a .pt file"
        )
    has_converted_suffix = path.name.lower().endswith(CONVERTED_SUFFIXES)
    foreign.check_file(path, is_converted=has_converted_suffix)
    if path.suffix == ".npy" and path.is_file():
        return _REORDERED_NPY.match(_first_bytes(path)) is not None
    if not has_converted_suffix:
        return path.name.endswith(PICKLE_INDEX)
    # A safetensors or .npy file may have any name, because the key determines its format.
    return not foreign.NATIVE.match(_first_bytes(path))


def converted_key(key: str) -> str:
    """Give a key the suffix ``.safetensors``. Raises UpdateError if it asks for another."""
    if key.endswith((".npy", "/")):
        raise UpdateError(f"invalid key {key!r}: a converted file's key must end with .safetensors")
    suffix = next(
        (candidate for candidate in CONVERTED_SUFFIXES if key.lower().endswith(candidate)), ""
    )
    return f"{key[: len(key) - len(suffix)].removesuffix('.safetensors')}.safetensors"


def listed_files(index: Path) -> dict[str, set[str]]:
    """Map each file that an index lists to its tensor names. Raises UpdateError."""
    size = index.stat().st_size
    check_header_length(size, size, HEADER_LIMIT)
    files: dict[str, set[str]] = {}
    for name, file in index_document(index.read_bytes())["weight_map"].items():
        files.setdefault(str(file), set()).add(name)
    return files


def names_before_conversion(source: Path) -> list[str]:
    """List the names in a valid source in their order, which ``converted`` does not keep.

    A checkpoint's list also has the names of its other entries.
    """
    source, key = split_selection(source)
    if source.suffix == ".npy":
        return [npy.TENSOR_NAME]
    if source.name.lower().endswith(".npz"):
        import zipfile  # imported here, so that importing the client stays fast

        with zipfile.ZipFile(source) as archive:
            return [name.removesuffix(".npy") for name in archive.namelist()]
    is_index = source.name.endswith(PICKLE_INDEX)
    state = _load_shards(_shards(source)) if is_index else _load(source)
    from gradsharding._site.pytorch.state import ALL, nested_mappings

    if key is not None:
        state = nested_mappings(state)[key]
    names: list[str] = []
    for mapping in (state, *nested_mappings(state).values()):
        spelled = [str(name) for name in mapping]
        # Conversion removes the names of some wrappers, and keeps those of others.
        for name, unwrapped in ALL.strip(spelled).items():
            names += [name, unwrapped]
    return names


@contextmanager
def converted(
    source: Path, num_examples: int | None
) -> Iterator[tuple[Path, Sequence[ModelWarning]]]:
    """Yield a temporary safetensors file, and warnings about what it leaves out.

    An ``.npy`` file stays one, and only becomes little-endian and C-ordered.
    Equal sources give equal bytes, so the upload of the result is idempotent and can resume.

    Raises:
        UpdateError: The source is invalid or cannot be loaded safely.
    """
    import tempfile  # imported here, so that importing the client stays fast

    with tempfile.TemporaryDirectory(prefix="gradsharding-", ignore_cleanup_errors=True) as folder:
        target = Path(folder) / ("update.npy" if source.suffix == ".npy" else "update.safetensors")
        remedy = "Set TMPDIR to a larger disk"
        if is_in_pod():
            remedy += f", or {ENLARGE_VOLUME}"
        with explain_full_disk(Path(folder).parent, "for the converted model", remedy):
            warnings = _convert(source, target, num_examples)
        yield target, warnings


def _convert(source: Path, target: Path, num_examples: int | None) -> Sequence[ModelWarning]:
    source, key = split_selection(source)
    if SHARD.search(source.name):
        raise UpdateError(
            f"the file {source} is named like one of several files of a checkpoint: "
            "upload its folder, or rename the file if it is a complete model"
        )
    shards = _shards(source) if source.name.endswith(PICKLE_INDEX) else {}
    warnings: Sequence[ModelWarning] = ()
    with OpenFiles() as opened:
        watched = [opened.add(path) for path in (source, *shards)]
        if source.name.lower().endswith(".npz"):
            from gradsharding._site.transport.sources.npz import convert_npz

            convert_npz(source, target, num_examples)
        elif source.suffix == ".npy":
            from gradsharding._site.transport.sources.npz import convert_npy

            convert_npy(source, target)
        else:
            state = _load_shards(shards) if shards else _load(source)
            warnings = _write_state(source, key, state, target, num_examples)
        for file in watched:
            file.check_unchanged()
    return warnings


def _write_state(
    source: Path, key: str | None, state: Mapping[str, Any], target: Path, num_examples: int | None
) -> list[ModelWarning]:
    from gradsharding._site.model_files.left_out import collected_warnings, holds_arrays
    from gradsharding._site.pytorch.save_load import save_update
    from gradsharding._site.pytorch.state import (
        UnclearWeightsError,
        nested_mappings,
        state_dict_keys,
    )

    candidates = state_dict_keys(state)
    if key is not None:
        selected = nested_mappings(state).get(key)
        if selected is None or not holds_arrays(selected):
            raise UpdateError(
                f"the file {source} has no state dict {quoted(key)}: "
                + (_choice(source, candidates) if candidates else f"omit {SEPARATOR}KEY")
            )
        state = selected
    if not holds_arrays(state):
        raise UpdateError(f"the file {source} contains no tensors: save model.state_dict() into it")
    try:
        with collected_warnings() as found:
            save_update(state, target, num_examples=num_examples)
    except UpdateError as error:
        if isinstance(error, UnclearWeightsError) and candidates:
            raise UpdateError(
                f"it is unclear which weights of the file {source} to use: "
                + _choice(source, candidates)
            ) from None
        raise UpdateError(
            f"the file {source} must be converted with gradsharding.torch.save_update: {error}"
        ) from None
    warnings = [
        ModelWarning(warning.code, warning.message.removesuffix(_EXCLUDE_ADVICE))
        for warning in found
    ]
    warnings += _tie_warnings(source, state)
    if key is None and len(candidates) > 1:
        message = (
            f"the checkpoint has several state dicts. To use another, {_choice(source, candidates)}"
        )
        warnings.append(ModelWarning(WarningCode.TENSORS_LEFT_OUT, message))
    return warnings


def _tie_warnings(source: Path, checkpoint: Mapping[str, Any]) -> list[ModelWarning]:
    """Name the second names of shared tensors, unless transformers restores them from its config."""
    from gradsharding._site.pytorch.state import second_names

    if source.name.startswith("pytorch_model") and source.with_name("config.json").is_file():
        return []
    if not (names := second_names(checkpoint)):
        return []
    message = (
        f"tensors with several names are stored only under the first, without {listed(names)}. "
        "load_state_dict reports those as missing: download the result as a .pt file, or load it "
        "with gradsharding.torch.load_aggregate. Both restore them"
    )
    return [ModelWarning(WarningCode.TENSORS_LEFT_OUT, message)]


def _choice(source: Path, keys: Sequence[str]) -> str:
    more = and_more(len(keys) - 8, " or ")
    example = quoted(f"{source.name}{SEPARATOR}{keys[-1]}")
    return f"select one of {', '.join(map(quoted, keys[:8]))}{more} after the path, as in {example}"


def _shards(index: Path) -> dict[Path, frozenset[str]]:
    files = {file: frozenset(names) for file, names in sorted(listed_files(index).items())}
    present = {path.name for path in index.parent.iterdir() if path.is_file()}
    check_complete(Index(files, {}), present)
    return {index.parent / file: names for file, names in files.items()}


def _load_shards(shards: Mapping[Path, frozenset[str]]) -> dict[str, Any]:
    state: dict[str, Any] = {}
    for path, names in shards.items():
        part = _load(path)
        if differing := names ^ (set(map(str, part)) if isinstance(part, dict) else set()):
            raise UpdateError(
                f"the index and the file {path} disagree on whether that file contains tensor "
                f"{quoted(min(differing))}: save the checkpoint again"
            )
        state |= part
    return state


def _load(path: Path) -> Mapping[str, Any]:
    """Load a checkpoint without running its code. Only the zip format can be memory-mapped."""
    is_zip = _check_pytorch_file(path)
    require_torch(path)
    import torch

    from gradsharding._site.transport.sources.unpickling import load_restricted

    try:
        with naming(path):
            loaded = load_restricted(path, mmap=is_zip and _can_map(path))
    except Exception as error:  # a damaged pickle raises almost any type
        # A truncated archive makes PyTorch seek to an invalid position.
        if isinstance(error, OSError) and error.errno not in (None, errno.EINVAL):
            raise
        raise _unloadable(path, error, is_zip=is_zip) from None
    if isinstance(loaded, torch.Tensor):
        return {"array": loaded}
    if not isinstance(loaded, dict):
        raise UpdateError(
            f"the file {path} holds a {type(loaded).__name__} instead of named tensors: "
            f"save model.state_dict(), or call {_SAVE_UPDATE}"
        )
    return loaded


def _can_map(path: Path) -> bool:
    """Try the private mapping that PyTorch makes, whose own error has no error number."""
    with path.open("rb") as file:
        try:
            mmap.mmap(file.fileno(), 1, access=mmap.ACCESS_COPY).close()
        except OSError as error:
            if error.errno not in NO_MAPPING:
                raise
            return False
    return True


def _check_pytorch_file(path: Path) -> bool:
    """Return whether a checkpoint has the zip format. Raises UpdateError for other files."""
    foreign.check_file(path, is_converted=True)
    first = _first_bytes(path)
    if not first.startswith((_ZIP, _PICKLE)):
        fix = "save it as .safetensors"
        if path.suffix == ".ckpt":
            fix = f"if TensorFlow wrote it, {foreign.TENSORFLOW_FIX}"
        raise UpdateError(f"the file {path} is not a PyTorch checkpoint: {fix}")
    import zipfile  # imported here, so that importing the client stays fast

    with suppress(zipfile.BadZipFile), zipfile.ZipFile(path) as archive:
        if any(name.partition("/")[2] == "constants.pkl" for name in archive.namelist()):
            raise UpdateError(
                f"the file {path} is a TorchScript program, which is never loaded: "
                f"load it with torch.jit.load if you trust it, then call {_SAVE_UPDATE}"
            )
    return first.startswith(_ZIP)


def require_torch(path: Path) -> None:
    """Raise UpdateError unless PyTorch is installed, which this checkpoint needs."""
    try:
        import torch  # noqa: F401
    except ImportError:
        raise UpdateError(
            f"the file {path} cannot be converted because PyTorch is not installed: install torch, "
            f"or write a .safetensors file in the training script with {_SAVE_UPDATE}"
        ) from None


def _unloadable(path: Path, error: Exception, *, is_zip: bool) -> UpdateError:
    if forbidden := re.search(r"GLOBAL (\S+)", str(error)):
        return UpdateError(
            f"the file {path} contains a pickled Python object ({quoted(forbidden[1])}), such as a "
            "whole module, and loading it could run code: save only model.state_dict(), or call "
            f"{_SAVE_UPDATE}"
        )
    if not is_zip:
        return UpdateError(
            f"the file {path} is damaged, or has the format from before PyTorch 1.6, which PyTorch "
            "2.16 no longer loads safely. If you trust it, convert it with "
            "torch.save(torch.load(OLD, weights_only=False), NEW)"
        )
    return UpdateError(
        f"the file {path} is truncated, damaged or not from torch.save with its default pickle "
        f"protocol ({type(error).__name__}): save it again, or call {_SAVE_UPDATE}"
    )


def _first_bytes(path: Path) -> bytes:
    with path.open("rb") as file:
        return file.read(64)


def split_selection(path: Path) -> tuple[Path, str | None]:
    """Return the file and the key that a path selects. A path that exists selects nothing."""
    file, separator, key = os.fspath(path).rpartition(SEPARATOR)
    if separator and file and not os.path.lexists(path) and os.path.lexists(file):
        return Path(file), key
    return path, None
