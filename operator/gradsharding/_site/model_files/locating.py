"""Find the files of a local model, given a file, an index or a folder."""

import os
from collections.abc import Mapping
from pathlib import Path
from typing import NamedTuple

from gradsharding.errors import UpdateError
from gradsharding.formats import (
    FRONT_BYTES,
    MODEL_HEADER_LIMIT,
    Format,
    UpdateHeader,
    checkpoint,
    foreign,
    format_of,
    suffixes,
)
from gradsharding.formats.header import listed
from gradsharding.formats.metadata.encoding import check_marked, logical
from gradsharding.formats.metadata.patch import PATCH
from gradsharding.formats.names import has_library_name, is_candidate, is_index, is_only_piece
from gradsharding_reducer.presence import is_file


class LocalModel(NamedTuple):
    """The logical header of each file of a model, and the metadata on which they agree."""

    headers: Mapping[Path, UpdateHeader]
    metadata: Mapping[str, str]


def locate(path: str | os.PathLike[str], default: Format | None = None) -> LocalModel:
    """Read the headers of a model.

    Args:
        path: A model file, the index of a multi-file model, or a folder with one of these.
        default: The format of a file with an unknown suffix. If None, such a file is rejected.

    Raises:
        UpdateError: A file is invalid or incomplete, is a patch, or the folder has no model or
            several.
    """
    path = Path(path)
    if path.is_dir():
        path = _model_in(path)
    if is_index(path.name) or path.name.endswith(".index.json"):
        return _indexed(path)
    foreign.check_file(path)
    format_ = format_of(path.name.removesuffix(".patch")) or default  # for the error below
    if format_ is None:
        raise UpdateError(f"unsupported model file {path}: its name must end with {suffixes()}")
    header = _header(path, format_, MODEL_HEADER_LIMIT)
    check_marked(header)
    return LocalModel({path: header}, header.metadata)


def _model_in(folder: Path) -> Path:
    names = sorted(
        entry.name for entry in folder.iterdir() if is_candidate(entry.name) and is_file(entry)
    )
    if any(map(is_index, names)):
        names = [name for name in names if not is_only_piece(name)]
    names = [name for name in names if has_library_name(name)] or names
    if not names:
        foreign.check_folder(folder)
        raise UpdateError(
            f"{folder} is a folder without a model file or index: specify a .safetensors file, or "
            "the folder that contains it"
        )
    if len(names) > 1:
        raise UpdateError(
            f"{folder} is a folder with several models ({listed(names)}): specify one of them"
        )
    return folder / names[0]


def _indexed(path: Path) -> LocalModel:
    index = checkpoint.parse_index(path.read_bytes())
    files = {name: path.with_name(name) for name in index.tensors}
    checkpoint.check_complete(index, [name for name, file in files.items() if file.is_file()])
    for file in files.values():
        foreign.check_file(file)

    def read(name: str, limit: int) -> UpdateHeader:
        format_ = format_of(name)
        assert format_ is not None  # parse_index accepts only known formats
        return _header(files[name], format_, limit)

    headers = checkpoint.headers_of(index, read, MODEL_HEADER_LIMIT, total=MODEL_HEADER_LIMIT)
    whole = checkpoint.joined(headers, index.metadata)
    check_marked(whole)
    return LocalModel(dict(zip(files.values(), headers, strict=True)), whole.metadata)


def _header(path: Path, format_: Format, limit: int) -> UpdateHeader:
    header = read_header(path, format_, limit)
    if PATCH in header.metadata:
        raise UpdateError(
            f"{path} is a patch, which holds only the changes of a round: use the round's model, "
            "whose key lacks the suffix .patch"
        )
    return logical(header)


def read_header(path: Path, format_: Format, limit: int = MODEL_HEADER_LIMIT) -> UpdateHeader:
    """Parse the header of one file, as it is stored. Raises UpdateError."""
    size = path.stat().st_size
    with path.open("rb") as file:
        first = file.read(FRONT_BYTES)
        length = format_.header_length(first, size, limit)
        return format_.parse(first + file.read(max(0, length - len(first))), size)
