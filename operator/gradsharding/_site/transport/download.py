"""Download a model with parallel range requests, and verify it."""

import builtins
import json
import logging
import os
import re
import time
import warnings
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import Any

from gradsharding._shared.documents.config_limits import MAX_BYTES, MAX_FILES, MAX_TOTAL_BYTES
from gradsharding._shared.documents.keys import INDEX_SUFFIX
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.store.wire.response import Response
from gradsharding._shared.transfer_sizes import PIECE_BYTES
from gradsharding._site.model_files.filesystem import remove_file, sha256_of
from gradsharding._site.transport.connection import operations
from gradsharding._site.transport.connection.access import Access
from gradsharding._site.transport.connection.parallel import run_all
from gradsharding._site.transport.objects.file_names import ends_with_separator, file_name_problem
from gradsharding._site.transport.objects.manifest import ManifestCache, model_digest, read_manifest
from gradsharding._site.transport.objects.options import (
    POLL_SECONDS,
    DownloadOptions,
    Progress,
    parse_shard_size,
)
from gradsharding._site.transport.objects.receiving import PartialDownload, Source, source_of
from gradsharding.api.pointer import Model
from gradsharding.errors import ModelWarning, ObjectGone, StoreRefused, StoreUnreachable
from gradsharding.errors.reason import WarningCode
from gradsharding.formats.header import listed
from gradsharding.formats.names import INDEX_NAMES, is_config_path

log = logging.getLogger("gradsharding.client")

_INDEX_BYTES = 64 << 20
_NAME = re.compile(r"[^/\\\0]+\.[a-z]+")
"""A plain file name, without a directory."""
_SINGLE_FILE = "model.safetensors"
_MAX_UNINSPECTED_BYTES = 1 << 30
"""The store confirms a larger size before disk space is taken. One request is negligible then."""
_PARALLEL_INSPECTIONS = 16


@dataclass(frozen=True, slots=True)
class Downloaded:
    """A downloaded model.

    Attributes:
        path: The file, or the folder of a multi-file model or of shards.
        bytes: The total size of its files. For shards, the size of the stored file.
        etag: The ETag of the model file or index.
        checked: How it was verified: ``sha256`` (manifest or pointer), ``md5`` (ETag), or
            ``length`` if no checksum is available.
        bytes_received: Bytes transferred by this call; less than ``bytes`` after a resume, or if
            the model was rebuilt from patches.
        left_out: The reason for each update that the round did not use, by key.
        warnings: For a folder, the files that its loader may need but that are missing from it.
        files: For a folder, the names of the weight files in it; an index comes last.
        config: The relative paths of the model's config files, whether downloaded or not.
        stored_header: If ``shard_size`` was applied, the stored file's bytes before its first
            tensor. Followed by the data of each shard, they make up that file.
    """

    path: Path
    bytes: int
    etag: str
    checked: str
    bytes_received: int
    left_out: Mapping[str, str]
    warnings: tuple[ModelWarning, ...] = ()
    files: tuple[str, ...] = ()
    config: tuple[str, ...] = ()
    stored_header: builtins.bytes | None = field(default=None, repr=False)


@dataclass(frozen=True, slots=True)
class DownloadRequest:
    """A model to download, with its manifest if the client could read one."""

    store: Access
    key: str
    manifest: Manifest | None
    options: DownloadOptions

    @property
    def prefix(self) -> str:
        """The folder of the model's files in the bucket."""
        return self.key[: self.key.rfind("/") + 1]

    @property
    def config(self) -> tuple[str, ...]:
        """The safe names of the config files: the manifest's, or else the caller's."""
        names = tuple(filter(is_config_path, self.manifest.config if self.manifest else ()))
        return names or tuple(filter(is_config_path, self.options.config))

    @property
    def left_out(self) -> dict[str, str]:
        """The reason for each update that the round did not use, by key."""
        return (
            {entry.key: entry.reason for entry in self.manifest.left_out} if self.manifest else {}
        )


def download(
    store: Access,
    key: str,
    path: str | os.PathLike[str],
    *,
    pointed: Model | None = None,
    wait_seconds: float = 0.0,
    poll_seconds: float = POLL_SECONDS,
    piece_bytes: int = PIECE_BYTES,
    parallel: int = 4,
    progress: Progress = lambda _done, _all: None,
    config: Sequence[str] = (),
    config_folder: str | os.PathLike[str] | None = None,
    known_config: dict[str, Any] | None = None,
    shard_size: int | str | None = None,
) -> Downloaded:
    """Download and verify a model, resuming if interrupted.

    A file appears under its name only after it is complete and verified. A repeated call fetches
    only the missing pieces, unless the object has changed. Before it downloads a file that is
    too large for this machine to map, it logs a warning.

    Args:
        store: The bucket, as a ``Store`` or ``UrlAccess``.
        key: The key of a model file, or of the index of a multi-file model.
        path: The destination. It is a folder if it exists as one, ends with a slash, or ``key`` is
            an index; a missing folder is created. A folder also receives the config and tokenizer
            files that the round stored, with their subfolders, for ``from_pretrained``. For a
            single-file model, existing config files are kept.
        pointed: The model of a series' pointer. Any other object is rejected.
        wait_seconds: How long to wait for a round's output and its manifest. Outages are retried
            during this time, once the store has responded.
        poll_seconds: Interval between polls while waiting.
        piece_bytes: Size of each range request. By default, ranges grow with the file from 8 MiB.
        parallel: Number of requests in flight.
        progress: Callback receiving (bytes_done, total_bytes).
        config: Names of the config files next to ``key``, if no manifest lists any. Names that are
            not safe relative paths of config files are ignored.
        config_folder: If ``path`` is a file or receives shards, download the config files into this
            folder, replacing those that differ.
        known_config: An initially empty dictionary in which calls record the files of
            ``config_folder``. Later calls then skip unchanged files whose ETag is not an MD5.
        shard_size: Write a ``.safetensors`` file as Hugging Face shards with an index, into the
            folder ``path``, in place of the model there. This is the most tensor data in a shard,
            in bytes or as text such as ``"5GB"`` or ``"500MiB"``. A larger tensor gets its own.

    Returns:
        The model's path and size, how it was verified, and any warnings. Those are also issued
        with ``warnings.warn``.

    Raises:
        ValueError: ``shard_size`` is invalid.
        ObjectGone: The object does not exist, or changed during the download.
        StoreRefused: The store denied a request, verification failed (code ``DigestMismatch``),
            the destination is in use (code ``Busy``), the config files exceed their limits (code
            ``ConfigTooLarge``), or the object cannot be cut into shards (code ``CannotShard``).
        StoreUnreachable: The store did not respond after retries.
    """
    options = DownloadOptions(
        parallel,
        progress,
        piece_bytes,
        wait_seconds,
        poll_seconds,
        config,
        config_folder,
        known_config,
        None if shard_size is None else parse_shard_size(shard_size),
    )
    return _issue_warnings(_download(store, key, path, pointed, options, ManifestCache()))


def download_model(
    store: Access,
    model: Model,
    path: str | os.PathLike[str],
    options: DownloadOptions,
    manifests: ManifestCache,
) -> Downloaded:
    """Do what ``download`` does for a pointer's model, whose manifest a site may have read."""
    return _issue_warnings(_download(store, model.key, path, model, options, manifests))


def _download(
    store: Access,
    key: str,
    path: str | os.PathLike[str],
    pointed: Model | None,
    options: DownloadOptions,
    manifests: ManifestCache,
) -> Downloaded:
    # Imported here, so that a program that only uploads starts quickly.
    from gradsharding._site.transport.objects.mapping_limit import warn_if_unmappable

    if key.endswith("/"):  # some stores return an empty object for a folder
        raise ObjectGone(
            f"{key!r} in bucket {store.bucket!r} is a folder: "
            "specify the key of a model file or of its index.",
            404,
        )
    is_folder = key.endswith(INDEX_SUFFIX) or ends_with_separator(path)
    path = Path(path)
    _validate_names(key, [path.name], "Choose another destination.")
    request, source = _find(store, key, pointed, options, manifests)
    if options.shard_size is not None and not key.endswith(INDEX_SUFFIX):
        return _download_shards(request, source, path)
    if options.shard_size is not None:
        log.warning("ignoring the shard size: the model %r is stored as several files already", key)
    warn_if_unmappable(key, source.size)
    if is_folder or path.is_dir():
        return _download_folder(request, source, path)
    return _download_file(request, source, path)


def download_copy(
    store: Access, model: Model, path: Path, options: DownloadOptions, manifests: ManifestCache
) -> Downloaded:
    """Download a pointer's model for the state folder: as one file, which nothing will map."""
    # A model with a digest has a manifest, without which a pinned model would lack its config files.
    has_manifest = bool(model.sha256)
    request, source = _find(store, model.key, model, options, manifests, has_manifest=has_manifest)
    return _issue_warnings(_download_file(request, source, path))


def download_from_copy(
    request: DownloadRequest, model: Model, copy: Path, path: str | os.PathLike[str]
) -> Downloaded:
    """Do what ``download`` does for a single-file model, taking the weights from a verified copy."""
    source = Source(model.key, model.bytes, model.etag)
    target = Path(path)
    if request.options.shard_size is not None:
        return _issue_warnings(_download_shards(request, source, target, copy))
    wanted = request.config
    config_folder = request.options.config_folder
    files = tuple[str, ...]()
    if ends_with_separator(path) or target.is_dir():
        target.mkdir(exist_ok=True)
        _warn_about_shards(target)
        wanted = tuple(name for name in wanted if not (target / name).exists())
        config_folder = target
        files = (model.key.rpartition("/")[2],)
        target /= files[0]
    _validate_names(model.key, [target.name], "Choose another destination.")
    transfer = PartialDownload(request.store, source, target, request.options)
    with transfer.locked():
        transfer.copy_from(copy)
    done = Downloaded(target, model.bytes, model.etag, "sha256", 0, request.left_out, files=files)
    return _issue_warnings(_add_config(request, done, wanted, config_folder))


def _issue_warnings(done: Downloaded) -> Downloaded:
    for warning in done.warnings:
        warnings.warn(warning, stacklevel=3)
    return done


def _find(
    store: Access,
    key: str,
    pointed: Model | None,
    options: DownloadOptions,
    manifests: ManifestCache,
    *,
    has_manifest: bool = False,
) -> tuple[DownloadRequest, Source]:
    """Wait for an object, and determine how to verify it."""
    # The object needs no inspection if the manifest agrees with the pointer: every read is
    # conditional on the pointer's ETag, and every byte is compared with the pointer's digests.
    is_small = pointed is not None and pointed.bytes <= _MAX_UNINSPECTED_BYTES
    if pointed is not None and pointed.sha256 and is_small and not options.wait_seconds:
        manifest = manifests.read(store, key)
        if manifest is not None and _describes(manifest, pointed):
            source = Source(key, pointed.bytes, pointed.etag, manifest.parts)
            return DownloadRequest(store, key, manifest, options), source
    manifest, stored = _wait_for_object(store, key, options, has_manifest=has_manifest)
    source = source_of(key, stored, _expected_parts(pointed, manifest, stored))
    return DownloadRequest(store, key, manifest, options), source


def _describes(manifest: Manifest, model: Model) -> bool:
    return (
        manifest.output_etag == model.etag
        and model_digest(manifest) == model.sha256
        and sum(size for size, _ in manifest.parts) == model.bytes
    )


def _download_file(request: DownloadRequest, source: Source, path: Path) -> Downloaded:
    transfer = PartialDownload(request.store, source, path, request.options)
    with transfer.locked():
        received = transfer.run()
        checked = transfer.finish()
    done = Downloaded(path, source.size, source.etag, checked, received, request.left_out)
    return _add_config(request, done, request.config, request.options.config_folder)


def _download_shards(
    request: DownloadRequest, source: Source, folder: Path, copy: Path | None = None
) -> Downloaded:
    """Write a single-file model as shards, from the store or from a verified copy."""
    from gradsharding._site.transport.objects import shard_files, shard_layout

    options = request.options
    assert options.shard_size is not None
    header = shard_layout.read_stored_header(source, copy or request.store)
    shard_files.create_folder(folder)
    # The config comes first, because it tells which library the files are for.
    wanted = request.config
    config_folder = options.config_folder
    if config_folder is None:  # the folder may hold the user's own config
        wanted = tuple(name for name in wanted if not (folder / name).exists())
        config_folder = folder
    done = Downloaded(folder, source.size, source.etag, "sha256", 0, request.left_out)
    done = _add_config(request, done, wanted, config_folder)
    layout = shard_layout.plan_shards(source, header, options.shard_size, Path(config_folder))
    done = replace(done, files=layout.names, stored_header=header)
    shards = shard_files.PartialShards(folder, layout)
    transfer = PartialDownload(request.store, source, shards, options)
    with transfer.locked():
        if copy is not None:
            transfer.copy_from(copy)
            return done
        if checked := transfer.verify_existing():
            transfer.discard()
            shards.remove_stale()
            options.progress(source.size, source.size)
            return replace(done, checked=checked)
        received = done.bytes_received + transfer.run()
        return replace(done, checked=transfer.finish(), bytes_received=received)


def _add_config(
    request: DownloadRequest,
    done: Downloaded,
    names: Sequence[str],
    destination: str | os.PathLike[str] | None,
) -> Downloaded:
    """Download those of the named config files that differ, and add them to the result."""
    if destination is None:
        return replace(done, config=request.config)
    _validate_paths(request.key, names)
    folder = Path(destination)
    missing = []
    received = done.bytes_received
    known = {} if request.options.known_config is None else request.options.known_config
    options = DownloadOptions(request.options.parallel)
    stored = _inspect_config(request, names)
    for name in names:
        key = request.prefix + name
        path = folder / name
        if (file := stored.get(name)) is None:
            missing += [] if path.exists() else [name]
            continue
        _create_parents(folder, name)
        if not file.has_md5_etag and known.get(name) == [file.etag, sha256_of(path)]:
            continue
        transfer = PartialDownload(request.store, source_of(key, file), path, options)
        if transfer.verify_existing() is None:
            with transfer.locked():
                received += transfer.run()
                transfer.finish()
            known[name] = [file.etag, sha256_of(path)]
    found = _files_left_out(request.manifest, missing)
    return replace(done, bytes_received=received, warnings=found, config=request.config)


def _inspect_config(request: DownloadRequest, names: Sequence[str]) -> dict[str, Response]:
    """Inspect the readable config files. Raises StoreRefused if they exceed the limits."""
    if len(names) > MAX_FILES:
        raise _config_too_large(request, f"it has {len(names)} config files, more than {MAX_FILES}")
    found: dict[str, Response | None] = {}

    def inspect(name: str) -> None:
        found[name] = operations.head_if_permitted(request.store, request.prefix + name)

    run_all(inspect, names, _PARALLEL_INSPECTIONS)
    stored = {}
    for name in names:
        file = found[name]
        if file is None:
            continue
        if file.size > MAX_BYTES:
            problem = f"{name!r} has {file.size:,} bytes, more than {MAX_BYTES >> 20} MiB"
            raise _config_too_large(request, problem)
        stored[name] = file
    total = sum(file.size for file in stored.values())
    if total > MAX_TOTAL_BYTES:
        problem = f"they have {total:,} bytes in total, more than {MAX_TOTAL_BYTES >> 20} MiB"
        raise _config_too_large(request, problem)
    return stored


def _config_too_large(request: DownloadRequest, problem: str) -> StoreRefused:
    return StoreRefused(
        f"Cannot download the config files of {request.key!r}: {problem}. Ask the model's owner "
        "to remove what its loader does not need.",
        "ConfigTooLarge",
    )


def _download_folder(request: DownloadRequest, main: Source, folder: Path) -> Downloaded:
    """Download a model's files into a folder, ``main`` last. Verified files are skipped.

    An old index is deleted before any of its files is replaced. Otherwise a loader could mix two
    models after an interrupted download.
    """
    store = request.store
    key = request.key
    prefix = request.prefix
    main_name = key.removeprefix(prefix)
    is_split = key.endswith(INDEX_SUFFIX)
    pieces = _files_in_index(store, key) if is_split else []
    config = list(request.config)
    _validate_paths(key, [*pieces, *config, main_name])
    if not is_split:  # the folder may hold the user's own config
        config = [name for name in config if not (folder / name).exists()]
        _warn_about_shards(folder)
    elif _SINGLE_FILE not in pieces and (folder / _SINGLE_FILE).exists():
        raise StoreRefused(
            f"The folder {folder} contains a {_SINGLE_FILE}, which loaders prefer to the "
            f"files listed in {main_name}: choose another folder, or remove that file.",
            "Busy",
        )
    stored = {name: store.head(prefix + name) for name in pieces}
    stored |= _inspect_config(request, config)
    parts = request.manifest.files if request.manifest else {}
    sources = {
        name: source_of(prefix + name, file, parts.get(prefix + name, ())) if file else None
        for name, file in stored.items()
    }
    # The parts of a split model are those of its files, not of its index.
    sources[main_name] = main._replace(parts=parts.get(key, ())) if is_split else main
    size = sum(file_source.size for file_source in sources.values() if file_source is not None)
    folder.mkdir(exist_ok=True)
    for name in sources:
        _create_parents(folder, name)
    done = received = 0
    checks = set()
    for name, source in sources.items():
        if source is None:
            raise ObjectGone(
                f"The object {prefix + name!r} is listed in {main_name} but is missing from bucket "
                f"{store.bucket!r}: restore it, or rerun the round.",
                404,
            )
        transfer = PartialDownload(store, source, folder / name, request.options.within(done, size))
        checked = transfer.verify_existing()
        if checked is None:
            with transfer.locked():
                received += transfer.run()
                if is_split:
                    remove_file(folder / main_name)
                checked = transfer.finish()
        if name in pieces or (not is_split and name == main_name):
            checks.add(checked)
        done += source.size
        request.options.progress(done, size)
    weakest = next(check for check in ("length", "md5", "sha256") if check in checks)
    path = folder if is_split else folder / main_name
    missing = [name for name in config if name not in sources and not (folder / name).exists()]
    found = _files_left_out(request.manifest, missing)
    files = (*pieces, main_name)
    return Downloaded(
        path, size, main.etag, weakest, received, request.left_out, found, files, request.config
    )


def _warn_about_shards(folder: Path) -> None:
    """Report shards next to which a single file will go. They stay, as they may be the user's own."""
    for name in INDEX_NAMES:
        if (folder / name).is_file():
            log.warning(
                "the folder %s also holds a sharded model, which a loader or an upload may take "
                "for this one: delete %s and its shards, or replace them with --shard-size or "
                "shard_size",
                folder,
                name,
            )


def _files_left_out(manifest: Manifest | None, missing: list[str]) -> tuple[ModelWarning, ...]:
    """Combine the round's messages about files it did not copy with those that were unreadable."""
    reported = manifest.warnings if manifest else []
    messages = [message for code, message in reported if code == WarningCode.CONFIG_LEFT_OUT]
    if missing:
        messages.append(
            f"config files of the model were not downloaded: {listed(missing)}. They were deleted, "
            "or these credentials or URLs do not cover them: get them from the model's owner"
        )
    return (ModelWarning(WarningCode.CONFIG_LEFT_OUT, "; ".join(messages)),) if messages else ()


def _create_parents(folder: Path, name: str) -> None:
    """Create the subfolders of a file. Raises StoreRefused if a file is in the way."""
    try:
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
    except FileExistsError, NotADirectoryError:
        raise StoreRefused(
            f"Cannot create the subfolder of {name!r} in {folder}, because a file has its name: "
            "choose another folder, or remove that file.",
            "Busy",
        ) from None


def _validate_paths(key: str, paths: Iterable[str]) -> None:
    """Raise StoreRefused unless this system can create these files and their subfolders."""
    folders: dict[tuple[str, ...], list[str]] = {}
    for path in paths:
        segments = path.split("/")
        for depth, name in enumerate(segments):
            folders.setdefault(tuple(segments[:depth]), []).append(name)
    for names in folders.values():
        _validate_names(key, names, "Download each file separately, to a name of your choice.")


def _validate_names(key: str, names: Iterable[str], remedy: str) -> None:
    """Raise StoreRefused unless this system can create files with these names."""
    if problem := file_name_problem(names):
        raise StoreRefused(f"Cannot download {key!r}: {problem}. {remedy}", "InvalidFileName")


def _files_in_index(store: Access, key: str) -> list[str]:
    """Read an index and return the names of its files, which must be in the same folder."""
    body = operations.read(store, key, _INDEX_BYTES)
    try:
        names = sorted(set(json.loads(body)["weight_map"].values()))
    except ValueError, KeyError, TypeError, AttributeError, RecursionError:
        names = []
    if not names or not all(
        isinstance(name, str) and _NAME.fullmatch(name) and name.endswith(".safetensors")
        for name in names
    ):
        raise StoreRefused(
            f"The object {key!r} in bucket {store.bucket!r} is not a valid index of .safetensors "
            "files in the same folder: download each file separately.",
            "NoIndex",
        )
    return names


def _wait_for_object(
    store: Access, key: str, options: DownloadOptions, *, has_manifest: bool
) -> tuple[Manifest | None, Response]:
    """Wait for an object. Returns its manifest, if one matches, and its HEAD response."""
    wait_seconds = options.wait_seconds
    poll_seconds = options.poll_seconds
    deadline = time.monotonic() + wait_seconds
    has_responded = False
    while True:
        try:
            manifest = read_manifest(store, key, should_exist=has_manifest)
            stored = store.head(key)
        except StoreUnreachable:
            # If the store has never responded, the endpoint is probably wrong.
            if not has_responded or time.monotonic() >= deadline:
                raise
            time.sleep(poll_seconds)
            continue
        has_responded = True
        if stored is not None and (manifest is not None or not wait_seconds):
            matches = manifest is not None and manifest.output_etag == stored.etag
            return manifest if matches else None, stored
        left = deadline - time.monotonic()
        if left <= 0:
            waited = f" after {wait_seconds:g} s" if wait_seconds else ""
            raise ObjectGone(
                f"No {'finished ' if wait_seconds else ''}object {key!r} was found in bucket "
                f"{store.bucket!r}{waited}: check the key, or wait for the round to finish.",
                404,
            )
        time.sleep(min(poll_seconds, left))


def _expected_parts(
    model: Model | None, manifest: Manifest | None, stored: Response
) -> Sequence[tuple[int, str]]:
    """Validate the object and manifest against any pointer, and return the digests to verify."""
    if model is not None and stored.etag != model.etag:
        raise ObjectGone(
            f"The object {model.key!r} in bucket {model.bucket!r} no longer has the ETag in the "
            "pointer: read the pointer again.",
            412,
        )
    if model is None or model.sha256 is None:
        return manifest.parts if manifest else ()
    if manifest is None:  # missing, or not readable with these credentials
        return () if "-" in model.sha256 else [(model.bytes, model.sha256)]
    if model_digest(manifest) != model.sha256:
        raise StoreRefused(
            f"The digests in the manifest of {model.key!r} in bucket {model.bucket!r} do not match "
            "the pointer: one of the two was modified. Contact the owner of the series.",
            "DigestMismatch",
        )
    return manifest.parts
