"""Recompute the mean of a secure round from its masked updates and its published objects.

The protocol's transcript supplies the stream keys. The keystream and the fixed-point arithmetic are
written out here, independently of the sites' and the reducer's.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import TYPE_CHECKING, Any

import numpy as np
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.secure import masked_layout, masked_of
from gradsharding._shared.secure.phases import Phase, ProtocolError, message_key, published_key
from gradsharding._shared.secure.roster import Roster
from gradsharding._shared.secure.transcript import Transcript
from gradsharding._shared.store import Bucket
from gradsharding._tools.verification.manifest import CommittedRound
from gradsharding._tools.verification.reading import OpenedUpdate, word_reader
from gradsharding._tools.verification.values import Decoded
from gradsharding.errors import ResourceError, RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding.formats.metadata.masked import MaskedKind
from gradsharding_reducer.masks import Stream
from gradsharding_reducer.task import DTYPES, Run

if TYPE_CHECKING:
    from numpy.typing import NDArray


def keystream(key: str, tensor: int, start: int, end: int) -> bytes:
    """Return a byte range of a tensor's stream: AES-256 of each counter (tensor, block number)."""
    numbers = np.arange(start // 16, -(-end // 16))
    counters = np.stack([np.full_like(numbers, tensor), numbers], axis=1).astype(">u8")
    cipher = Cipher(algorithms.AES(bytes.fromhex(key)), modes.ECB())  # noqa: S305 - this defines CTR
    return cipher.encryptor().update(counters.tobytes())[start % 16 :][: end - start]


def unmasked(
    updates: Bucket, round_: CommittedRound, layout: TensorLayout
) -> tuple[TensorLayout, OpenedUpdate]:
    """Return the layout of a secure round, and the survivors' unrounded mean as one update.

    Raises RoundFailed if the manifest, an update or a published object has changed.
    """
    manifest = round_.manifest
    round_.require(round_.base_state().deltas and round_.method.takes_clipping)
    round_.require(manifest.max_norm is None and manifest.patch is None and not manifest.quantized)
    layout = masked_layout(layout, manifest.buffer_patterns)
    round_.require(layout.statistics == set(manifest.statistics))
    roster, streams = _replay(updates, round_)
    readers = [word_reader(updates, participant, layout) for participant in round_.participants]
    tensors = masked_of(layout)
    indexes = {name: index for index, name in enumerate(tensors)}
    units = {
        MaskedKind.DELTA: roster.total_weight / 2**30 * roster.range,
        MaskedKind.STATISTIC: roster.total_weight / 2**30,
        MaskedKind.INTEGER: 1.0,
    }

    def pieces(block: Run) -> list[tuple[str, int, int]]:
        """List each tensor in a block, with the byte range of its words."""
        found = []
        at = block.start
        while at < block.end:
            name, dtype, _, start, end = layout.tensor_at(at)
            first = at
            at = min(end, block.end)
            low, high = (
                (x - start) // DTYPES[dtype] * DTYPES[tensors[name].word] for x in (first, at)
            )
            found.append((name, low, high))
        return found

    def mean(name: str, start: int, end: int) -> NDArray[np.float64]:
        width = DTYPES[tensors[name].word]
        total: NDArray[Any] = np.zeros((end - start) // width, f"<i{width}")  # wraps around
        for read_words in readers:
            total += np.frombuffer(read_words(name, start, end), total.dtype)
        for stream in streams:
            mask = np.frombuffer(keystream(stream.key, indexes[name], start, end), total.dtype)
            total -= stream.sign * mask
        return total.astype(np.float64) * units[tensors[name].kind] / float(sum(round_.weights))

    def size(runs: Sequence[Run]) -> int:
        return len(readers) * sum(end - start for run in runs for _, start, end in pieces(run))

    def read(block: Run) -> Decoded:
        return Decoded(np.concatenate([mean(*piece) for piece in pieces(block)]), size([block]))

    return layout, OpenedUpdate(read, size)


def _replay(updates: Bucket, round_: CommittedRound) -> tuple[Roster, tuple[Stream, ...]]:
    """Validate the published objects against the manifest, and recover the streams."""
    record = round_.manifest.secure
    assert record is not None
    try:
        roster = Roster.from_document(record.roster)
    except ResourceError as error:
        raise round_.modified(str(error)) from None
    if record[:3] != (roster.fingerprint, roster.threshold, roster.range):
        raise round_.modified("its roster does not match its fingerprint, threshold and range")
    prefix = "".join(round_.participants[0].key.rpartition("/")[:2])
    transcript = Transcript(roster, record.round)
    absent = {}
    try:
        for phase in Phase:
            key = published_key(prefix, phase)
            expected = transcript.expected
            if (body := updates.get(key)) is None:
                message = f"{key} was deleted after the round, so the output cannot be verified"
                raise RoundFailed(Reason.UPDATE_GONE, message)
            transcript.add(body)
            absent[phase] = [name for name in expected if name not in transcript.took_part(phase)]
        streams = transcript.streams()
    except ProtocolError as error:
        message = f"{key}, an earlier published object or the manifest has been modified: {error}"
        raise RoundFailed(Reason.UPDATE_UNREADABLE, message) from None
    survivors = [
        (message_key(prefix, Phase.UPDATE, name), etag, roster.weight_of(name))
        for name, etag in transcript.survivors.items()
    ]
    used = [
        (participant.key, participant.etag, participant.weight)
        for participant in round_.participants
    ]
    if sorted(used) != sorted(survivors) or any(
        names != record.absent.get(phase, []) for phase, names in absent.items()
    ):
        raise round_.modified(f"it disagrees with the objects under {prefix} on who took part")
    return roster, streams
