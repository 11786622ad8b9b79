"""Classify a key, and determine whose update it is.

A key names an update, one file (piece) of a checkpoint, a config file, or none of these.
``name_of`` is the only parser of an update's key. ``member_of``, ``client_of`` and ``is_of`` read
its result, so that the coordinator and the sites attribute every key alike.
"""

import re
from collections.abc import Collection

from gradsharding.errors import UpdateError
from gradsharding.formats.registry import FORMATS, format_of

INDEX_NAME = "model.safetensors.index.json"
"""The index name of transformers, and the one that ``upload`` writes."""

_STEMS = ("model", "diffusion_pytorch_model", "adapter_model", "pytorch_model", "consolidated")
"""The names that transformers, diffusers, PEFT and Mistral's tools give a model's weights."""

LOADED_STEMS = ("adapter_model", "diffusion_pytorch_model", "model")
"""The names under which PEFT, diffusers and transformers load weights."""

MLX_ADAPTER = "adapters.safetensors"
"""The name under which mlx-lm loads an adapter. Its checkpoints have a number before it."""

INDEX_NAMES = tuple(f"{stem}.safetensors.index.json" for stem in _STEMS)
"""The index names that make a folder an update, in order of preference. ``is_index`` also accepts
their variants, such as ``model.safetensors.index.fp16.json``. A folder is one update, however many
indexes it has."""

CONFIG_SUFFIXES = (
    ".json",
    ".txt",
    ".model",
    ".jinja",
    ".spm",
    ".tiktoken",
    ".codes",
    ".bpe",
    ".tokenizer",
)
"""Suffixes of the files that loaders need besides weights: config, tokenizer and chat template.
Code is deliberately excluded."""

_PIECE = re.compile(r"[-_]([0-9]+)[-_]of[-_]([0-9]+)(?:\.[\w-]+)?\.safetensors", re.IGNORECASE)
"""Matches the end of ``model-00001-of-00003.safetensors``, with an optional variant (``.fp16``)."""

_ANY_INDEX = INDEX_NAME.removeprefix("model")
_STEM = f"(?:{'|'.join(_STEMS)})"
_VARIANT = r"(?:\.[\w-]+)?"
_INDEX = re.compile(rf"{_STEM}\.safetensors{_VARIANT}\.index{_VARIANT}\.json")
_WEIGHTS = re.compile(rf"{_STEM}(?:\.(?:fp8|fp16|bf16|fp32|(?:non_)?ema))?\.safetensors")
"""Only common variants match, because ``model.alice.safetensors`` may be named after a client."""
_LIBRARY_PIECE = re.compile(rf"{_STEM}{_VARIANT}{_PIECE.pattern}")

MAX_SEGMENTS = 4
"""Maximum depth of a config file's path, including the file name."""

_SEGMENT = re.compile(r"[^.\\\x00-\x1f\x7f][^\\\x00-\x1f\x7f]*")
_MAX_SEGMENT_BYTES = 230
"""File systems allow 255 bytes, and a download appends ``.partial.journal``."""


def is_macos_metadata(key: str) -> bool:
    """Check whether the key names a file in which macOS keeps another file's attributes."""
    *folders, name = key.split("/")
    return name.startswith("._") or "__MACOSX" in folders


def has_library_name(key: str) -> bool:
    """Check whether a library chose this name for a model's weights or index, not the client."""
    return is_index(key) or _WEIGHTS.fullmatch(key.rpartition("/")[2]) is not None


def is_library_piece(key: str) -> bool:
    """Check whether a library chose this name for one of a checkpoint's numbered files."""
    return _LIBRARY_PIECE.fullmatch(key.rpartition("/")[2]) is not None


def weights_stem(names: Collection[str]) -> str:
    """Return the name, without suffixes, under which the library of these files loads weights."""
    stems = (stem for stem in LOADED_STEMS if any(name.startswith(stem) for name in names))
    return next(stems, "model")


def index_preference(key: str) -> tuple[bool, int, str]:
    """Return a sort key for a folder's indexes or weights: by library, and variants last."""
    name = key.rpartition("/")[2]
    stem = name.partition(".")[0]
    is_variant = name not in (f"{stem}.safetensors", *INDEX_NAMES)
    return is_variant, _STEMS.index(stem) if stem in _STEMS else len(_STEMS), name


def is_piece(key: str) -> bool:
    """Check whether the key names one of several files of a checkpoint.

    Aggregating such a file alone would silently drop the other layers. A single-file checkpoint
    (``…-00001-of-00001``) is complete and does not count as a piece.
    """
    return _file_count(key) not in (None, "1")


def is_only_piece(key: str) -> bool:
    """Check whether the key names a single-file checkpoint, which may still have an index."""
    return _file_count(key) == "1" and format_of(key) is not None


def _file_count(key: str) -> str | None:
    """Return the file count in a checkpoint file's name, or None if the name has none."""
    piece = _PIECE.search(key)
    return piece[2].lstrip("0") if piece is not None and piece.end() == len(key) else None


def is_index(key: str) -> bool:
    """Check whether the key names an index that makes its folder an update."""
    return _INDEX.fullmatch(key.rpartition("/")[2]) is not None


def is_candidate(key: str) -> bool:
    """Check whether the key may be an update: an index, or a complete file in a known format."""
    if is_macos_metadata(key):
        return False
    return is_index(key) or (format_of(key) is not None and not is_piece(key))


def incomplete_reason(key: str) -> UpdateError | None:
    """Return the error for a checkpoint file that is not an update by itself, otherwise None."""
    if is_macos_metadata(key):
        return None
    if is_piece(key):
        return UpdateError(
            "the file is named like part of a multi-file checkpoint: upload all its files with "
            "their model.safetensors.index.json, or rename the file if it is a complete model"
        )
    if key.lower().endswith(_ANY_INDEX) and not is_index(key):
        return UpdateError(
            "unsupported index name: rename the file to model.safetensors.index.json"
        )
    return None


def name_of(key: str) -> str:
    """Return an update's name: its key without the suffix, or the folder of an index."""
    if is_index(key) and "/" in key:
        return key.rpartition("/")[0]
    suffix = next((extension for extension in FORMATS if key.endswith(extension)), "")
    return key.removesuffix(suffix)


def member_of(key: str, prefix: str) -> str:
    """Return the name in ``NAME.safetensors``, ``NAME.npy`` or ``NAME/...`` under a prefix."""
    return name_of(key.removeprefix(prefix)).partition("/")[0]


def client_of(key: str, prefix: str, members: Collection[str]) -> str:
    """Return the name of the member or other client that an update belongs to."""
    if members and (member := member_of(key, prefix)) in members:
        return member
    name = name_of(key)
    return (name[len(prefix) :] if name.startswith(prefix) else "") or key.removeprefix(prefix)


def is_of(client: str, key: str, prefix: str) -> bool:
    """Check whether a key is a client's update in any round; prefixes differ only in numbers."""
    prefixes = re.sub("[0-9]+", "[0-9]+", re.escape(prefix))
    return re.fullmatch(prefixes + re.escape(client), name_of(key)) is not None


def is_config_path(path: str) -> bool:
    """Check whether a relative path names a config file, and stays within its folder."""
    segments = path.split("/")
    return (
        path.endswith(CONFIG_SUFFIXES)
        and len(segments) <= MAX_SEGMENTS
        and all(
            _SEGMENT.fullmatch(segment)
            and len(segment.encode(errors="replace")) <= _MAX_SEGMENT_BYTES
            for segment in segments
        )
    )
