"""Identify the objects that may be updates, and read their headers."""

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass, field, replace
from typing import Any, NamedTuple

from gradsharding._coordinator.planning.inputs.layout import Selection
from gradsharding._coordinator.planning.inputs.participant import UpdateObject
from gradsharding._coordinator.rounds.reading.collected import Rejection
from gradsharding._coordinator.rounds.reading.folders import Folders, sort_out
from gradsharding._coordinator.rounds.reading.header_worker import (
    index_in_subprocess,
    meaning_in_subprocess,
)
from gradsharding._coordinator.rounds.reading.headers import Headers
from gradsharding._coordinator.rounds.reading.memory.tensor_limit import text_bytes
from gradsharding._coordinator.rounds.reading.update_reader import Parse, UpdateReader
from gradsharding._shared.store import Bucket, ObjectInfo
from gradsharding._shared.text import and_more
from gradsharding.errors import ObjectGone, StoreRefused, UpdateError
from gradsharding.formats import HEADER_LIMIT, UpdateHeader, quoted
from gradsharding.formats.checkpoint import Index, check_complete, digest, headers_of
from gradsharding.formats.header import check_header_length
from gradsharding.formats.model_config import CONFIG_FILES, check_config_size
from gradsharding.formats.names import (
    has_library_name,
    incomplete_reason,
    is_candidate,
    is_index,
    is_library_piece,
    is_macos_metadata,
    is_only_piece,
    is_piece,
)
from gradsharding.formats.registry import FORMATS

MAX_SUFFIXES = 10
"""Ignored objects are counted separately for this many suffixes, and the rest together."""

OTHERS = "others"


@dataclass(frozen=True, slots=True)
class Candidate:
    """A possible update: a file, or an index with the ``pieces`` in its folder, by name.

    ``index`` is the parsed index, once it has been read. For an index, ``etag`` is a digest of
    all ETags and ``last_modified`` is the latest time, so both change when any file changes.
    """

    listed: ObjectInfo
    pieces: Mapping[str, ObjectInfo] = field(default_factory=dict)
    index: Index | None = None
    configs: tuple[ObjectInfo, ...] = ()
    """The config files next to weights that a library named. They do not affect ``etag``."""

    @property
    def key(self) -> str:
        return self.listed.key

    @property
    def etag(self) -> str:
        if not self.pieces:
            return self.listed.etag
        return digest(self.listed.etag, {name: info.etag for name, info in self.pieces.items()})

    @property
    def last_modified(self) -> str:
        return max(info.last_modified for info in (self.listed, *self.pieces.values()))

    def restricted_to(self, index: Index) -> Candidate:
        """Keep only the pieces that the index names.

        A replaced model may have left other pieces. Its client does not know about them, so they
        must not affect the ETag.
        """
        named = {name: info for name, info in self.pieces.items() if name in index.tensors}
        return replace(self, pieces=named, index=index)


def find_candidates(objects: Iterable[ObjectInfo], prefix: str) -> tuple[list[Candidate], Folders]:
    """Find at most one candidate per client in a listing of ``prefix``.

    The second result describes the other objects, including those rejected for their names.
    """
    folders = sort_out(objects, prefix)
    candidates, incomplete = _group(folders.kept)
    folders.rejected += incomplete
    configs = {info.key: info for info in folders.kept if info.key.endswith(CONFIG_FILES)}

    def with_configs(candidate: Candidate) -> Candidate:
        if not configs or not (has_library_name(candidate.key) or is_library_piece(candidate.key)):
            return candidate
        keys = (candidate.key[: candidate.key.rfind("/") + 1] + name for name in CONFIG_FILES)
        return replace(candidate, configs=tuple(configs[key] for key in keys if key in configs))

    return [with_configs(candidate) for candidate in candidates], folders


def _group(objects: Iterable[ObjectInfo]) -> tuple[list[Candidate], list[Rejection]]:
    """Group objects into candidates, and reject checkpoint files that form no valid update."""
    files: list[Candidate] = []
    rejected: list[Rejection] = []
    indexes: dict[str, ObjectInfo] = {}
    pieces: dict[str, dict[str, ObjectInfo]] = {}
    alone: dict[str, list[ObjectInfo]] = {}
    """Single-file checkpoints. Next to their index, they are not separate updates."""
    for info in objects:
        folder, _, name = info.key.rpartition("/")
        if is_index(info.key):
            if indexes.setdefault(folder, info) is not info:  # only directly under the prefix
                rejected.append(Rejection(info.key, info.etag, NOT_ALONE))
        elif is_piece(info.key):
            pieces.setdefault(folder, {})[name] = info
        elif is_only_piece(info.key):
            alone.setdefault(folder, []).append(info)
        elif is_candidate(info.key):
            files.append(Candidate(info))
        elif (why := incomplete_reason(info.key)) is not None:
            rejected.append(Rejection(info.key, info.etag, str(why)))
    shared = {file.key.rpartition("/")[0] for file in files}
    for folder, infos in alone.items():
        if folder in indexes and len(infos) == 1 and folder not in pieces and folder not in shared:
            pieces[folder] = {info.key.rpartition("/")[2]: info for info in infos}
        else:
            files += map(Candidate, infos)
            shared.add(folder)
    for folder, index in indexes.items():
        siblings = pieces.pop(folder, {})
        if folder in shared:
            rejected.append(Rejection(index.key, index.etag, NOT_ALONE))
        else:
            files.append(Candidate(index, siblings))
    rejected += [
        Rejection(info.key, info.etag, str(incomplete_reason(info.key)))
        for without_index in pieces.values()
        for info in without_index.values()
    ]
    return files, rejected


NOT_ALONE = "its folder contains another update: put each multi-file checkpoint in its own folder"
"""Otherwise a client that saved its model both whole and in pieces would count twice."""


def ignored(keys: Iterable[str]) -> dict[str, int]:
    """Count objects that belong to no update by suffix (``.pt``, ``.npz``), most frequent first.

    A suffix that is missing, or not a plain word of up to 16 characters, counts under ``others``.
    Folder markers, which storage consoles create, and macOS metadata are not counted.
    """
    counts = Counter(
        _suffix(key)
        for key in keys
        if not (key.endswith("/") or is_macos_metadata(key) or is_candidate(key))
        and incomplete_reason(key) is None
    )
    others = counts.pop(OTHERS, 0)
    ranked = sorted(counts.items(), key=lambda item: (-item[1], item[0]))
    counted = dict(ranked[:MAX_SUFFIXES])
    others += sum(count for _, count in ranked[MAX_SUFFIXES:])
    return counted | ({OTHERS: others} if others else {})


def _suffix(key: str) -> str:
    found = re.search(r"[^/](\.[A-Za-z0-9_]{1,16})\Z", key)
    if found is None:
        return OTHERS
    suffix = found[1].lower()
    # Keep the case of a suffix like ".NPY": in lower case it would look like a supported format.
    return found[1] if suffix in FORMATS else suffix


def describe_ignored(counts: Mapping[str, int]) -> str:
    """Format the counts as ``2 .pt, 1 .npz, 3 others``, or as "" if there are none."""
    return ", ".join(f"{count} {suffix}" for suffix, count in counts.items())


def conversion_hint(keys: Sequence[str]) -> str:
    """Explain how to submit the ``convertible`` files of a listing."""
    more = and_more(len(keys) - 1)
    return (
        f"a round does not read {quoted(keys[0])}{more}: send such files with "
        "'gradsharding upload', which converts them"
    )


def read_meaning(bucket: Bucket, configs: Iterable[ObjectInfo]) -> dict[str, Any]:
    """Read config files. Raises UpdateError, StoreError, or ObjectGone if one has changed."""
    files = {}
    for info in configs:
        name = info.key.rpartition("/")[2]
        check_config_size(name, info.size)
        try:
            files[name] = bucket.read(info.key, 0, info.size, info.etag) if info.size else b""
        except StoreRefused as error:
            if error.code != "AccessDenied":  # a policy may allow reading only the weights
                raise
    return meaning_in_subprocess(files)


def with_index(
    bucket: Bucket,
    candidate: Candidate,
    limit: int = HEADER_LIMIT,
    room: Callable[[int], AbstractContextManager[None]] = lambda _: nullcontext(),
) -> Candidate:
    """Read the candidate's index, if it has one. Raises the errors of ``CandidateReader.read``."""
    info = candidate.listed
    if not is_index(info.key):
        return candidate
    with room(check_header_length(info.size, info.size, limit)):
        text = bucket.read(info.key, 0, info.size, info.etag)
        return candidate.restricted_to(index_in_subprocess(text))


class ParsedCandidate(NamedTuple):
    """A candidate with valid headers.

    ``info`` describes the file or index, and ``files`` the files that the index names.
    """

    info: ObjectInfo
    header: UpdateHeader
    files: tuple[ObjectInfo, ...] = ()


class CandidateReader:
    """Thread-safe header reader of one Collector.

    A candidate's headers may total ``limit`` bytes. Buffers are reserved through ``room``.
    """

    def __init__(
        self,
        bucket: Bucket,
        headers: Headers,
        selection: Selection | None,
        limit: int,
        room: Callable[[int], AbstractContextManager[None]],
    ) -> None:
        self._bucket = bucket
        self._headers = headers
        self._selection = selection
        self._limit = limit
        self._room = room

    def with_index(self, candidate: Candidate) -> Candidate:
        """Prepare a candidate for ``read``. Raises the same errors."""
        return with_index(self._bucket, candidate, self._limit, self._room)

    def read(self, candidate: Candidate) -> ParsedCandidate:
        """Read the headers. Raises UpdateError, StoreError, or ObjectGone if an object changed."""
        index = candidate.index
        pieces = candidate.pieces
        if index is None:
            return ParsedCandidate(*self._file(candidate.listed, self._limit, self._headers.parse))
        info = self._stat(candidate.listed)
        check_complete(index, pieces)
        files: list[ObjectInfo] = []
        metadata_bytes = 0

        def header(name: str, limit: int) -> UpdateHeader:
            nonlocal metadata_bytes
            file, found = self._file(pieces[name], limit, self._headers.parse_file)
            # Once parsed, short entries take ten times the size of their text.
            metadata_bytes += sum(map(text_bytes, [*found.metadata, *found.metadata.values()]))
            if metadata_bytes > HEADER_LIMIT:
                raise UpdateError(
                    f"the __metadata__ of its files takes more than {HEADER_LIMIT >> 20} MiB of "
                    "memory: save the checkpoint with less metadata"
                )
            files.append(file)
            return found

        takes = (lambda _name: True) if self._selection is None else self._selection.takes
        headers = headers_of(index, header, self._limit - info.size, takes)
        return ParsedCandidate(info, self._headers.joined(headers, index.metadata), tuple(files))

    def meaning(self, candidate: Candidate) -> dict[str, Any]:
        """Read the candidate's config files. Raises the same errors as ``read``."""
        with self._room(sum(info.size for info in candidate.configs)):
            return read_meaning(self._bucket, candidate.configs)

    def _stat(self, listed: ObjectInfo) -> ObjectInfo:
        """Fetch the version and metadata of a listed object."""
        return _unchanged(listed, self._bucket.stat(listed.key))

    def _file(
        self, listed: ObjectInfo, limit: int, parse: Parse
    ) -> tuple[ObjectInfo, UpdateHeader]:
        """Fetch a file's version, metadata and header, in one request unless the header is long."""
        fetched: list[ObjectInfo] = []

        def first(length: int) -> bytes:
            info, beginning = self._bucket.read_first(listed.key, length, listed.etag)
            fetched.append(_unchanged(listed, info))
            return beginning

        reader = UpdateReader(self._bucket, [UpdateObject(listed.key, listed.etag)])
        room = self._room
        header = reader.header(0, listed.size, limit, parse=parse, room=room, first=first)
        return fetched[0], header  # an empty file is never fetched, but has raised UpdateError


def _unchanged(listed: ObjectInfo, info: ObjectInfo | None) -> ObjectInfo:
    if info is None or (info.etag, info.size) != (listed.etag, listed.size):
        raise ObjectGone(f"{listed.key} changed or was deleted after it was listed", 412)
    return info
