"""Parse the headers of a round's updates, each distinct set of tensors only once.

Clients of one model write the same tensors and differ only in ``__metadata__``, which holds their
example count. The header is therefore hashed without its metadata and parsed only if the digest is
new. A thousand clients cost little more than a thousand digests. The description of encoded
tensors is part of the digest, because it changes their dtypes and shapes.

A *layout* is the sequence of an update's tensors, whatever files they are in. A round keeps each
layout once, and one that only reorders another as a reference to it.
"""

import hashlib
import re
import threading
from collections import Counter
from collections.abc import Callable, Collection, Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

from gradsharding._coordinator.planning.inputs.layout import Selection
from gradsharding._coordinator.rounds.reading.header_worker import (
    IN_PLACE_BYTES,
    parse_in_subprocess,
)
from gradsharding._coordinator.rounds.reading.memory.reordered import Reordered
from gradsharding._coordinator.rounds.reading.memory.tensor_limit import (
    Tensors,
    check_tensor_count,
    counted,
)
from gradsharding.errors import UpdateError
from gradsharding.errors.reason.rejection_code import NO_ROOM
from gradsharding.formats import Format, TensorEntry, UpdateHeader, checkpoint, safetensors
from gradsharding.formats.header import check_data_length
from gradsharding.formats.metadata.encoding import ENCODING
from gradsharding.formats.metadata.patch import PATCH

Parse = Callable[[Format, bytes, int], UpdateHeader]
"""Takes the format, the header bytes and the object size in bytes."""

MAX_TENSORS = 300_000
"""Limit on the tensors of all layouts together, when a round has several. Each takes about 600
bytes during collection, so the limit keeps malicious updates from exhausting memory."""

_ORDERS_PER_LAYOUT = 10
"""This many further orders count as one layout. That includes their memory during the vote."""

_MIN_REORDERED_TENSORS = 1000
"""Smaller layouts are kept whole, which bounds the number that a new one is compared with."""

_MAX_FILE_TENSORS = 20_000
"""Limit on the cached tensors of the files of multi-file updates. Further files are parsed again
for each update."""

_LENGTH_BYTES = 8
_NAME = b'"__metadata__"'
_STRING = rb'"[^"\\]*+(?:\\.[^"\\]*+)*+"'
_SPACE = rb"[ \t\r\n]*+"
_PAIR = _STRING + _SPACE + b":" + _SPACE + _STRING
_STRINGS = re.compile(
    _SPACE + b":" + _SPACE
    + rb"(\{" + _SPACE + b"(?:" + _PAIR + _SPACE + b"(?:," + _SPACE + _PAIR + _SPACE + b")*+)?+" + rb"\})",
    re.DOTALL,
)  # fmt: skip
"""Matches the object of strings after the key. Other braces can only occur inside strings, so a
match is the whole object."""

_DESCRIPTION = re.compile(re.escape(f'"{ENCODING}"').encode() + _SPACE + b":" + _SPACE + _STRING)

_MAX_DESCRIPTION_BYTES = 2 << 20
"""Enough for about 20,000 encoded tensors. One long string is quick to parse in process."""

_PROBE_TENSOR = b',"probe":{"dtype":"U8","shape":[1],"data_offsets":[0,1]}}'


class NoRoomError(UpdateError):
    """The layouts of other updates leave no room for this one, which may itself be valid."""


class _Known(NamedTuple):
    """A cached valid header. ``metadata`` applies only if none was cut out of the text.

    ``needed`` is the data length in bytes.
    """

    tensors: Sequence[TensorEntry]
    needed: int
    metadata: Mapping[str, str]
    encodings: Mapping[str, str]

    @staticmethod
    def of(parsed: UpdateHeader, object_size: int) -> _Known:
        # The header is valid, so the data fills the rest of the object.
        needed = object_size - parsed.data_start
        return _Known(parsed.tensors, needed, parsed.metadata, parsed.encodings)

    def header(
        self, metadata: dict[str, str] | None, length: int, object_size: int
    ) -> UpdateHeader:
        """Return the header of another object with these tensors. Raises UpdateError."""
        check_data_length(self.needed, length, object_size)
        own_metadata = self.metadata if metadata is None else metadata
        return UpdateHeader(length, self.tensors, own_metadata, (), self.encodings)


class _CacheKey(NamedTuple):
    """The digest of a header's tensors and their encodings, and its remaining metadata."""

    digest: bytes
    metadata: dict[str, str] | None


class _Layout(NamedTuple):
    """The tensors and encodings that updates share. Offsets alone do not determine an encoding."""

    tensors: Sequence[TensorEntry]
    encodings: frozenset[tuple[str, str]]
    size: int
    """The ``counted`` tensors, or a share of them if the layout reorders another."""


class Headers:
    """Thread-safe header cache that returns or raises exactly what ``parse`` would.

    Updates with equal tensors and encodings share one tuple. ``keep_only`` evicts unused tuples, so the cache is
    bounded by what the round holds anyway.

    With a ``selection``, headers contain only the selected tensors. It is applied once per distinct
    header, and clients that differ only in unselected tensors share a tuple. ``read_model`` returns
    the tensors of the round's model, which limit those of an update.
    """

    def __init__(
        self,
        parse: Parse = parse_in_subprocess,
        selection: Selection | None = None,
        max_tensors: int = MAX_TENSORS,
        read_model: Callable[[], Tensors] = tuple,
    ) -> None:
        self._read_model = read_model
        self._parse = parse
        self._max_tensors = max_tensors
        self._selection = selection
        # Parsing is serialized, so that concurrent equal headers reuse the first result.
        self._lock = threading.Lock()
        self._known: dict[bytes, _Known] = {}
        self._known_files: dict[bytes, _Known] = {}
        self._file_tensors = 0
        self._shared: dict[_Layout, tuple[_Layout, Mapping[str, str]]] = {}
        self._holders: Counter[int] = Counter()
        """Number of updates that share each tensor tuple, by its id."""
        self._rejected: Counter[int] = Counter()
        """Number of updates rejected for lack of room since ``keep_only``, by layout hash."""
        self._evicted: list[Sequence[TensorEntry]] = []

    def parse(self, reader: Format, header: bytes, object_size: int) -> UpdateHeader:
        """Parse the first ``header_length`` bytes of a single-file update. Raises UpdateError."""
        key = _cache_key(header, object_size) if reader is safetensors else None
        with self._lock:
            if key is not None and (known := self._known.get(key.digest)):
                self._holders[id(known.tensors)] += 1
                return known.header(key.metadata, len(header), object_size)
            parsed = self._share(self._parse(reader, header, object_size))
            if key is not None:
                self._known[key.digest] = _Known.of(parsed, object_size)
            return parsed

    def parse_file(self, reader: Format, header: bytes, object_size: int) -> UpdateHeader:
        """Parse the header of one file of a multi-file update. Raises UpdateError.

        It takes no room from the layouts, because the round keeps only the ``joined`` header.
        """
        key = _cache_key(header, object_size) if reader is safetensors else None
        with self._lock:
            if key is not None and (known := self._known_files.get(key.digest)):
                return known.header(key.metadata, len(header), object_size)
            parsed, size = self._selected(self._parse(reader, header, object_size))
            if key is not None and self._file_tensors + size <= _MAX_FILE_TENSORS:
                self._known_files[key.digest] = _Known.of(parsed, object_size)
                self._file_tensors += size
            return parsed

    def joined(self, files: Sequence[UpdateHeader], index: Mapping[str, str]) -> UpdateHeader:
        """Join the headers of a multi-file update and share its tensors. Raises UpdateError."""
        whole = checkpoint.joined(files, index)
        with self._lock:
            return self._share(whole)

    def keep_only(self, used: Collection[Sequence[TensorEntry]]) -> None:
        """Evict all tensors except ``used``, which has one entry per update."""
        ids = Counter(map(id, used))
        kept = ids.keys() | {id(_original(tensors)) for tensors in used}
        with self._lock:
            # Also count the updates that were rejected before the layout was admitted.
            for layout in self._shared if self._rejected else ():
                if id(layout.tensors) in ids:
                    ids[id(layout.tensors)] += self._rejected[hash(layout)]
            self._holders = ids
            self._rejected = Counter()
            self._known_files = {}
            self._file_tensors = 0
            self._drop([layout for layout in self._shared if id(layout.tensors) not in kept])

    def evicted(self) -> list[Sequence[TensorEntry]]:
        """Return the tensors evicted for room since the last call. Their updates must be reread."""
        with self._lock:
            found = self._evicted
            self._evicted = []
        return found

    def _selected(self, parsed: UpdateHeader) -> tuple[UpdateHeader, int]:
        """Keep the selected tensors, and count them. Raises UpdateError if they are too many."""
        if self._selection is not None:
            tensors = self._selection.of(parsed.tensors)
            encodings = {
                tensor.name: parsed.encodings[tensor.name]
                for tensor in tensors
                if tensor.name in parsed.encodings
            }
            parsed = replace(parsed, tensors=tensors, encodings=encodings)
        size = counted(parsed.tensors)
        check_tensor_count(size, self._read_model)
        return parsed, size

    def _share(self, parsed: UpdateHeader) -> UpdateHeader:
        """Deduplicate a header's tensors. Raises UpdateError if its layout does not fit."""
        parsed, size = self._selected(parsed)
        own = _Layout(parsed.tensors, frozenset(parsed.encodings.items()), size)
        encodings = parsed.encodings
        if size >= _MIN_REORDERED_TENSORS and own not in self._shared:
            own, encodings = self._as_reordered(own) or (own, encodings)
        shared, encodings = self._shared.setdefault(own, (own, encodings))
        if shared is own:
            self._make_room(own)
        self._holders[id(shared.tensors)] += 1
        return replace(parsed, tensors=shared.tensors, encodings=encodings)

    def _as_reordered(self, new: _Layout) -> tuple[_Layout, Mapping[str, str]] | None:
        """Describe a layout as another order of a known one, and return their encodings too."""
        for known, encodings in self._shared.values():
            if isinstance(known.tensors, Reordered) or known.encodings != new.encodings:
                continue
            tensors = Reordered.of(known.tensors, new.tensors)
            if tensors is not None:
                return _Layout(tensors, known.encodings, new.size // _ORDERS_PER_LAYOUT), encodings
        return None

    def _make_room(self, new: _Layout) -> None:
        """Evict the layouts with the most tensors per update until the rest fit.

        An early update thus cannot block a common layout. Other orders of a layout count among its
        updates, and are evicted with it. Raises NoRoomError if ``new`` is evicted.
        """
        limit = max(self._max_tensors, new.size)
        while sum(layout.size for layout in self._shared) > limit:
            requesters = 1 + self._rejected[hash(new)]
            largest = self._largest_per_update(new, requesters)
            if largest is new:
                del self._shared[new]
                self._rejected[hash(new)] = requesters
                raise NoRoomError(NO_ROOM)
            gone = [
                layout
                for layout in self._shared
                if layout is largest or _original(layout.tensors) is largest.tensors
            ]
            self._drop(gone)
            self._evicted += [layout.tensors for layout in gone]

    def _largest_per_update(self, new: _Layout, requesters: int) -> _Layout:
        """Choose the layout to evict. It is never the one that ``new`` reorders."""
        updates = Counter[int]()
        for layout in self._shared:
            holders = requesters if layout is new else self._holders[id(layout.tensors)]
            for identity in {id(layout.tensors), id(_original(layout.tensors))}:
                updates[identity] += holders

        def tensors_per_update(layout: _Layout) -> tuple[float, bool]:
            return layout.size / max(1, updates[id(layout.tensors)]), layout is new

        needed = _original(new.tensors)
        evictable = (
            layout for layout in self._shared if layout is new or layout.tensors is not needed
        )
        return max(evictable, key=tensors_per_update)

    def _drop(self, layouts: Sequence[_Layout]) -> None:
        gone = {id(layout.tensors) for layout in layouts}
        self._known = {
            digest: known for digest, known in self._known.items() if id(known.tensors) not in gone
        }
        # Delete in place: a new dictionary would hash every tensor again.
        for layout in layouts:
            del self._shared[layout]


def _original(tensors: Sequence[TensorEntry]) -> Sequence[TensorEntry]:
    """Return the tuple that holds these tensors' names and shapes."""
    return tensors.original if isinstance(tensors, Reordered) else tensors


def _cache_key(header: bytes, object_size: int) -> _CacheKey | None:
    """Return None if the header needs a full parse, which also gives an error its right position."""
    cut = _split_metadata(header, object_size)
    if cut is None:
        return None
    digest, text = cut
    if text is None:
        return _CacheKey(digest, None)
    try:
        metadata = _parse_metadata(text)
    except UpdateError:
        return None
    if ENCODING in metadata:
        digest += hashlib.sha256(metadata.pop(ENCODING).encode()).digest()
    return None if PATCH in metadata else _CacheKey(digest, metadata)


def _split_metadata(header: bytes, object_size: int) -> tuple[bytes, bytes | None] | None:
    """Return the digest of a header without its ``__metadata__`` value, and that value.

    Two valid headers with the same digest have the same tensors: a string that ends in
    ``__metadata__`` and precedes a colon is a key, the only object of strings in a valid header is
    its metadata, and the cut ends at that object's closing brace. A header without the key is
    hashed whole, and its value is None.

    Return None if the header needs a full parse: its lengths disagree, its metadata is long apart
    from the description of encoded tensors, or something else follows the key.
    """
    declared = _LENGTH_BYTES + int.from_bytes(header[:_LENGTH_BYTES], "little")
    if not declared == len(header) <= object_size:
        return None
    name = header.find(_NAME, _LENGTH_BYTES)
    if name < 0:
        return hashlib.sha256(memoryview(header)[_LENGTH_BYTES:]).digest(), None
    start = name + len(_NAME)
    value = _STRINGS.match(header, start, start + IN_PLACE_BYTES) or _long_metadata(header, start)
    if value is None:
        return None
    digest = hashlib.sha256(memoryview(header)[_LENGTH_BYTES : value.start(1)])
    digest.update(b"\0")  # marks the cut; valid JSON never contains it
    digest.update(memoryview(header)[value.end(1) :])
    return digest.digest(), value[1]


def _long_metadata(header: bytes, start: int) -> re.Match[bytes] | None:
    """Match metadata that is long only because of its description of encoded tensors."""
    description = _DESCRIPTION.search(header, start, start + _MAX_DESCRIPTION_BYTES)
    if description is None:
        return None
    first, last = description.span()
    value = _STRINGS.match(header, start, start + IN_PLACE_BYTES + last - first)
    return value if value is not None and value.end() > last else None


def _parse_metadata(metadata: bytes) -> dict[str, str]:
    """Parse a ``__metadata__`` value with the real reader, by adding one valid dummy tensor."""
    text = b"{" + _NAME + b":" + metadata + _PROBE_TENSOR
    header = len(text).to_bytes(_LENGTH_BYTES, "little") + text
    return dict(safetensors.parse(header, len(header) + 1).metadata)
