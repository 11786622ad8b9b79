"""Read blocks of a round's updates and outputs from the store."""

from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from dataclasses import replace
from functools import partial
from typing import NamedTuple

from gradsharding._coordinator.planning.inputs.layout import (
    Selection,
    TensorLayout,
    extents,
    locate,
    placed,
)
from gradsharding._coordinator.planning.inputs.participant import UpdateObject
from gradsharding._coordinator.planning.inputs.secure import locate_words
from gradsharding._coordinator.planning.outputs.output_header import output_metadata
from gradsharding._coordinator.planning.outputs.split import OutputFile, index_text
from gradsharding._coordinator.rounds.reading.update_reader import UpdateReader
from gradsharding._shared.store import Bucket, ObjectInfo
from gradsharding._tools.verification.encoded import EncodedUpdate
from gradsharding._tools.verification.manifest import CommittedRound, UsedUpdate
from gradsharding._tools.verification.values import Values
from gradsharding.errors import ObjectGone, RoundFailed, UpdateError
from gradsharding.errors.reason import Reason
from gradsharding.formats import MODEL_HEADER_LIMIT, UpdateHeader, format_of, safetensors
from gradsharding.formats.checkpoint import digest, joined, parse_index
from gradsharding.formats.metadata.content import without_integers
from gradsharding.formats.metadata.encoding import as_update
from gradsharding.formats.metadata.num_examples import PLAN_TAG
from gradsharding_reducer.task import DTYPES, Extent, Run

Read = Callable[[Run], bytes]
"""Return one object's bytes for a block of the model."""


class OpenedUpdate(NamedTuple):
    """A client's update: a reader of its blocks, and the stored size of any runs."""

    read: Callable[[Run], Values]
    size: Callable[[Sequence[Run]], int]


def output_header(round_: CommittedRound, info: ObjectInfo) -> UpdateHeader:
    """Read an output's header and check that it matches the manifest's plan and total weight."""
    output = round_.output
    try:
        reader = UpdateReader(output, [UpdateObject(info.key, info.etag)])
        header = reader.header(0, info.size, MODEL_HEADER_LIMIT, format_=safetensors)
    except ObjectGone:
        raise output_changed(output, info) from None
    except UpdateError as error:
        raise RoundFailed(
            Reason.FOREIGN_OUTPUT, f"{output.name}/{info.key} was not written by a round: {error}"
        ) from None
    weight = header.metadata.get("gradsharding.num_examples", "").removeprefix("0")  # for torchao
    if (header.metadata.get(PLAN_TAG), weight) != (_tag(round_), str(sum(round_.weights))):
        raise RoundFailed(
            Reason.FOREIGN_OUTPUT,
            f"{output.name}/{info.key} does not match the plan and total weight in its manifest",
        )
    return header


def model_reader(round_: CommittedRound, info: ObjectInfo) -> tuple[UpdateHeader, Read]:
    """Return the model's header and a block reader.

    The index of a multi-file model must match its files exactly.
    """
    output = round_.output
    keys = round_.manifest.files
    if "files" not in round_.manifest.document:
        header = output_header(round_, info)
        return header, partial(read_output_block, output, info, header.data_start)
    round_.require(keys and all(format_of(key) is not None for key in keys))
    infos = [round_.stat(key, "so the model cannot be verified") for key in keys]
    headers = [output_header(round_, file) for file in infos]
    header = joined(headers)
    layout = TensorLayout.of((tensor.name, tensor.dtype, tensor.shape) for tensor in header.tensors)
    files = [
        OutputFile(file.key, len(own.tensors)) for file, own in zip(infos, headers, strict=True)
    ]
    metadata = output_metadata(_tag(round_), sum(round_.weights))
    if output.get(info.key) != index_text(layout, files, metadata):
        raise RoundFailed(
            Reason.FOREIGN_OUTPUT, f"the index {output.name}/{info.key} does not match its files"
        )
    found = extents(layout, header)
    reader = UpdateReader(output, [UpdateObject(file.key, file.etag) for file in infos])

    def read(block: Run) -> bytes:
        try:
            return reader.read(found, block.start, block.end)
        except ObjectGone:
            raise output_changed(output, info) from None

    return header, read


def _tag(round_: CommittedRound) -> str:
    return "/".join(map(str, round_.manifest.plan_id or (round_.manifest.round, None, None)))


def split_runs(runs: Sequence[Run], max_elements: int) -> Iterator[Run]:
    """Split runs into blocks of at most ``max_elements`` elements."""
    for run in runs:
        step = max_elements * DTYPES[run.dtype]
        for start in range(run.start, run.end, step):
            yield Run(run.dtype, start, min(start + step, run.end))


def update_reader(
    updates: Bucket,
    participant: UsedUpdate,
    layout: TensorLayout,
    selection: Selection | None = None,
    *,
    omits_integers: bool = False,
) -> OpenedUpdate:
    """Open the version of an update that the round read.

    The tensors that ``selection`` keeps must match the layout, in its dtypes unless they are empty
    or the manifest lists the update as encoded. ``omits_integers`` means that the round left out
    the integer tensors that only some of its deltas contain.
    """
    with _reading(participant):
        reader, whole = _open(updates, participant)
        header = whole
        if selection is not None:
            header = replace(header, tensors=selection.of(header.tensors))
        if omits_integers:
            header = replace(header, tensors=without_integers(header.tensors))
        located = locate(layout, header)
        if not participant.is_encoded:
            if located.spans:
                raise UpdateError("dtype mismatch: its manifest does not list it as encoded")
            read = _block_reader(reader, participant, placed(located.extents, header))
            return OpenedUpdate(read, lambda runs: sum(run.end - run.start for run in runs))
    data = placed((Extent(0, max(tensor.end for tensor in whole.tensors), 0, 0),), whole)
    encoded = EncodedUpdate(layout, header, partial(_read_range, reader, participant, data))
    return OpenedUpdate(encoded.read, encoded.size)


def word_reader(
    updates: Bucket, participant: UsedUpdate, layout: TensorLayout
) -> Callable[[str, int, int], bytes]:
    """Open a masked update. Returns a reader of a byte range of a named tensor's words."""
    with _reading(participant):
        reader, header = _open(updates, participant)
        locate_words(layout, header)
    found = {
        tensor.name: placed((Extent(0, tensor.end - tensor.start, 0, tensor.start),), header)
        for tensor in header.tensors
    }
    return lambda name, start, end: _read_range(reader, participant, found[name], start, end)


def plain_reader(bucket: Bucket, pinned: UsedUpdate, layout: TensorLayout) -> Read:
    """Return a block reader for a base model or a previous state vector."""
    with _reading(pinned):
        reader, header = _open(bucket, pinned)
        return _block_reader(reader, pinned, extents(layout, header))


def update_metadata(updates: Bucket, participant: UsedUpdate) -> list[Mapping[str, str]]:
    """Return the metadata of an update's index if it has one, of its headers and of its object."""
    with _reading(participant):
        _, header = _open(updates, participant)
        info = updates.stat(participant.key, participant.version_id)
        if info is None:
            raise update_gone(participant, removed=True)
        if not participant.files:
            return [header.metadata, info.metadata]
        etags = {file.key.rpartition("/")[2]: file.etag for file in participant.files}
        if digest(info.etag, etags) != participant.etag:
            raise update_gone(participant, removed=False)
        reader = UpdateReader(updates, [UpdateObject(info.key, info.etag, participant.version_id)])
        index = parse_index(reader.read([Extent(0, info.size, 0, 0)], 0, info.size))
        return [index.metadata, header.metadata, info.metadata]


def _open(bucket: Bucket, participant: UsedUpdate) -> tuple[UpdateReader, UpdateHeader]:
    sizes = []
    for stored in participant.objects:
        info = bucket.stat(stored.key, stored.version_id)
        if info is None or info.etag != stored.etag:
            raise update_gone(participant, info is None)
        sizes.append(info.size)
    reader = UpdateReader(bucket, participant.objects)
    headers = [reader.header(number, size, MODEL_HEADER_LIMIT) for number, size in enumerate(sizes)]
    return reader, joined([*map(as_update, headers)] if participant.is_encoded else headers)


@contextmanager
def _reading(participant: UsedUpdate) -> Iterator[None]:
    """Report a missing or mismatched input as RoundFailed."""
    try:
        yield
    except ObjectGone as error:
        raise update_gone(participant, error.status == 404) from None
    except UpdateError as error:
        raise RoundFailed(
            Reason.UPDATE_UNREADABLE, f"{participant.key} does not match the output: {error}"
        ) from None


def update_gone(participant: UsedUpdate, removed: bool) -> RoundFailed:
    what = "was overwritten"
    if removed:
        what = (
            "was deleted"
            if participant.version_id is None
            else f"(version {participant.version_id}) was deleted"
        )
    return RoundFailed(
        Reason.UPDATE_GONE,
        f"{participant.key} {what} after the round, so the output cannot be verified",
    )


def output_changed(output: Bucket, info: ObjectInfo) -> RoundFailed:
    return RoundFailed(
        Reason.OUTPUT_CHANGED,
        f"{output.name}/{info.key} was replaced during verification: run verify again",
    )


def _block_reader(reader: UpdateReader, participant: UsedUpdate, found: Sequence[Extent]) -> Read:
    return lambda block: _read_range(reader, participant, found, block.start, block.end)


def _read_range(
    reader: UpdateReader, participant: UsedUpdate, found: Sequence[Extent], start: int, end: int
) -> bytes:
    with _reading(participant):
        return reader.read(found, start, end)


def read_output_block(output: Bucket, info: ObjectInfo, data_start: int, block: Run) -> bytes:
    try:
        return output.read(info.key, data_start + block.start, block.end - block.start, info.etag)
    except ObjectGone:
        raise output_changed(output, info) from None
