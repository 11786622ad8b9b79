"""Copy ``config.json``, the tokenizer and similar files next to the output.

Loaders can then open the output folder directly. Files that they may need but that are not copied
are named in a warning.
"""

import re
import threading
from collections.abc import Collection, Iterator, Mapping, Sequence
from contextlib import nullcontext
from typing import NamedTuple

from gradsharding._coordinator.planning.inputs.layout import Tensor
from gradsharding._shared.documents.config_limits import MAX_BYTES, MAX_FILES, MAX_TOTAL_BYTES
from gradsharding._shared.documents.evaluation import SUFFIX as EVALUATIONS_SUFFIX
from gradsharding._shared.documents.keys import (
    MANIFEST_SUFFIX,
    ROUND_STORE_SUFFIX,
    SERIES_SUFFIX,
    VIEWS_SUFFIX,
)
from gradsharding._shared.parallel import read_each
from gradsharding._shared.store import Bucket
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ModelWarning, RoundFailed, StoreRefused
from gradsharding.errors.reason import Reason, WarningCode
from gradsharding.formats.config_dtype import CONFIG_FILE, main_dtype, stated_dtypes
from gradsharding.formats.header import listed
from gradsharding.formats.names import is_config_path
from gradsharding.formats.precision import rounds_values

CONFIGS = (
    "config.json",  # transformers, timm and a diffusers component
    "adapter_config.json",  # PEFT
    "modules.json",  # sentence-transformers
    "model_index.json",  # a diffusers pipeline
    "open_clip_config.json",
)
"""The entry points of loaders. A folder needs at least one."""

_WEIGHTS = re.compile(
    r".*\.(safetensors|bin|pt|pth|ckpt|npy|npz|h5|msgpack|ot|onnx|onnx_data|gguf|tflite)"
    r"(\.index(\.\w+)?\.json)?",
    re.DOTALL,
)
_NOT_LOADED = re.compile(
    r".*\.(md|png|jpe?g|gif|svg|pdf|log|csv)|LICEN[CS]E[^.]*|NOTICE|events\.out\.tfevents\..*"
    r"|training_args\.bin",
    re.DOTALL | re.IGNORECASE,
)
_SKIPPED_FOLDER = re.compile(r"(tmp-)?checkpoint-[0-9]+|__pycache__|__MACOSX")
_MAX_LISTED = 650
"""Characters of a warning that file names may take."""

MAX_SMALL_BYTES = 1 << 20
"""Larger files are copied one at a time, because a copy passes through the coordinator's memory."""


class ConfigFiles(NamedTuple):
    """The files of ``configFrom``: the names to copy, and those left out, by cause."""

    names: list[str]
    left_out: dict[str, list[str]]


def config_files(bucket: Bucket, spec: RoundSpec) -> list[str]:
    """List the names to copy from ``configFrom``. Raises RoundFailed if it is no model folder."""
    return _select(bucket, spec).names


def config_bytes(bucket: Bucket, spec: RoundSpec) -> int:
    """Return the size of the files that a round would copy, or 0 if there are none."""
    sizes = _list_sizes(bucket, spec)
    try:
        return sum(sizes[name] for name in copied_names(sizes, spec))
    except RoundFailed:  # the round reports a folder without a config
        return 0


def copied_names(sizes: Mapping[str, int], spec: RoundSpec) -> list[str]:
    """Return what ``config_files`` would list if ``configFrom`` held files of these sizes."""
    return _sort_files(sizes, spec).names


def config_warnings(bucket: Bucket, spec: RoundSpec) -> tuple[ModelWarning, ...]:
    """Name the files that would be left out. Raises RoundFailed as ``config_files`` does."""
    return _warnings(_select(bucket, spec).left_out)


def copy_config(
    bucket: Bucket, spec: RoundSpec, tensors: Sequence[Tensor] = ()
) -> tuple[list[str], tuple[ModelWarning, ...]]:
    """Copy the files. Returns the names that exist next to the output afterwards, and warnings.

    The weights are complete without them, so deleted or denied files do not fail the round.
    ``tensors`` are those of the output.
    """
    try:
        sizes = _list_sizes(bucket, spec)
        names, left_out = _sort_files(sizes, spec)
    except RoundFailed, StoreRefused:
        message = (
            "no config files were copied, because the folder spec.output.configFrom was emptied "
            "or cannot be listed: copy them next to the output before loading it"
        )
        return [], (ModelWarning(WarningCode.CONFIG_LEFT_OUT, message),)
    target = _folder_of(spec.output.key)
    large_file = threading.Lock()
    mismatches: list[ModelWarning] = []

    def copy(name: str) -> bool:
        with large_file if sizes[name] > MAX_SMALL_BYTES else nullcontext():
            body = _ensure_copied(bucket, target + name, f"{spec.output.config_from}{name}")
            # With a base, the output has the dtypes that the config's author chose.
            if body and name == CONFIG_FILE and spec.aggregation.base is None:
                mismatches.extend(_dtype_warnings(body, tensors))
            return body is not None

    copied = []
    for name, exists in zip(names, read_each(copy, names), strict=True):
        if exists:
            copied.append(name)
        else:
            left_out.setdefault("deleted or access denied", []).append(name)
    return copied, (*_warnings(left_out), *mismatches)


def _dtype_warnings(config: bytes, tensors: Sequence[Tensor]) -> Iterator[ModelWarning]:
    """Only warn, because the sites of a series load by this config and may lack the memory."""
    stated = stated_dtypes(config)
    dtype = main_dtype(tensor[:3] for tensor in tensors) if stated else None
    if dtype is not None and all(rounds_values(other, dtype) for other in stated):
        yield ModelWarning(
            WarningCode.CONFIG_MISMATCH,
            f"the output is {dtype}, but {CONFIG_FILE} of spec.output.configFrom states "
            f"{min(stated)}, so transformers rounds the weights when it loads them. To keep their "
            "precision, pass dtype to from_pretrained, or change it in the config",
        )


def _select(bucket: Bucket, spec: RoundSpec) -> ConfigFiles:
    return _sort_files(_list_sizes(bucket, spec), spec)


def _list_sizes(bucket: Bucket, spec: RoundSpec) -> dict[str, int]:
    folder = spec.output.config_from
    listing = () if folder is None else bucket.list(folder)
    return {info.key.removeprefix(folder or ""): info.size for info in listing}


def _sort_files(sizes: Mapping[str, int], spec: RoundSpec) -> ConfigFiles:
    """Sort the files of the model. Those nearest to the top of the folder have priority."""
    found = ConfigFiles([], {})
    folder = spec.output.config_from
    if folder is None:
        return found
    room = MAX_TOTAL_BYTES
    for name in sorted(_model_files(sizes, spec, folder), key=lambda path: (path.count("/"), path)):
        cause = _cause(name, sizes[name], spec)
        if cause is None and (len(found.names) >= MAX_FILES or sizes[name] > room):
            cause = f"beyond {MAX_FILES} files or {MAX_TOTAL_BYTES >> 20} MiB in total"
        if cause is None:
            found.names.append(name)
            room -= sizes[name]
        else:
            found.left_out.setdefault(cause, []).append(name)
    if not any(config in found.names for config in CONFIGS):
        raise RoundFailed(
            Reason.BASE_UNUSABLE,
            f"{spec.output.bucket}/{folder} contains none of {', '.join(CONFIGS)}: set "
            "spec.output.configFrom to the folder of a model or adapter, or omit it",
        )
    found.names.sort()
    return found


def _model_files(names: Collection[str], spec: RoundSpec, folder: str) -> list[str]:
    """Keep the files that a loader may read, except the weights that the output replaces."""
    outputs = {_folder_of(name) for name in names if name.endswith(MANIFEST_SUFFIX)}
    own = [_folder_of(spec.output.key), spec.output.state_prefix or ""]
    if spec.updates.bucket == spec.output.bucket:
        own.append(spec.updates.prefix)
    # The folders of other rounds of a series differ from this round's only in numbers.
    rounds = [
        re.compile(re.sub("[0-9]+", "[0-9]+", re.escape(prefix.removeprefix(folder))))
        for prefix in own
        if prefix.startswith(folder) and prefix != folder
    ]

    def belongs(name: str) -> bool:
        *parents, file = name.split("/")
        return not (
            not file
            or file.startswith(".")
            or file.endswith((MANIFEST_SUFFIX, SERIES_SUFFIX))
            or ROUND_STORE_SUFFIX in name
            or VIEWS_SUFFIX in name
            or f".json{EVALUATIONS_SUFFIX}" in name  # sites write these, next to the pointer
            or _NOT_LOADED.fullmatch(file)
            or (not parents and _WEIGHTS.fullmatch(file))
            or any(
                parent.startswith(".") or _SKIPPED_FOLDER.fullmatch(parent) for parent in parents
            )
            or any("/".join(parents[: depth + 1]) + "/" in outputs for depth in range(len(parents)))
            or any(prefix.match(name) for prefix in rounds)
        )

    return [name for name in names if belongs(name)]


def _cause(name: str, size: int, spec: RoundSpec) -> str | None:
    """Return the reason why a file of the model is not copied, or None."""
    if _WEIGHTS.fullmatch(name):
        return "weights in subfolders, which are not aggregated"
    if name.endswith(".py"):
        return "code"
    target = _folder_of(spec.output.key) + name
    is_update = spec.updates.bucket == spec.output.bucket and target.startswith(spec.updates.prefix)
    if is_update or not is_config_path(name):
        return "unsupported file type or path"
    return f"larger than {MAX_BYTES >> 20} MiB" if size > MAX_BYTES else None


def _warnings(left_out: Mapping[str, Sequence[str]]) -> tuple[ModelWarning, ...]:
    if not left_out:
        return ()
    for limit in (5, 3, 1):
        files = "; ".join(f"{listed(names, limit)} ({cause})" for cause, names in left_out.items())
        if len(files) <= _MAX_LISTED:
            break
    else:
        files = "; ".join(f"{len(names)} ({cause})" for cause, names in left_out.items())
    message = (
        f"files of spec.output.configFrom were not copied: {files}. If the model's loader needs "
        "them, add them to the downloaded folder"
    )
    return (ModelWarning(WarningCode.CONFIG_LEFT_OUT, message),)


def _folder_of(key: str) -> str:
    return key[: key.rfind("/") + 1]


def _ensure_copied(bucket: Bucket, key: str, source: str) -> bytes | None:
    """Copy the source unless the key exists. Returns the bytes copied, or None on failure."""
    try:
        if bucket.stat(key) is not None:
            return b""
        body = bucket.get(source)
        if body is not None:
            bucket.put_new(key, body)
    except StoreRefused:
        return None
    return body
