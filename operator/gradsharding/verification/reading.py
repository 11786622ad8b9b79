"""Read blocks of a round's updates and outputs from the store."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from gradsharding.errors import ObjectGone, RoundFailed, UpdateError
from gradsharding.formats import UpdateHeader, safetensors
from gradsharding.formats.checkpoint import joined
from gradsharding.formats.content import floating_only
from gradsharding.planning.layout import TensorLayout, extents
from gradsharding.planning.output_header import PLAN_TAG, output_metadata
from gradsharding.planning.participant import UpdateObject
from gradsharding.planning.split import OutputFile, index_text
from gradsharding.reason import Reason
from gradsharding.rounds.output import MAX_HEADER
from gradsharding.rounds.update_reader import UpdateReader
from gradsharding.verification.manifest import file_keys_of
from gradsharding_reducer.task import Extent, Run

if TYPE_CHECKING:
    from gradsharding.planning.selection import Selection
    from gradsharding.store import Bucket, ObjectInfo
    from gradsharding.verification.manifest import Participant


Read = Callable[[Run], bytes]
"""Return one object's bytes for a block of the model."""


def output_header(
    output: Bucket, info: ObjectInfo, document: Mapping[str, Any], weight: int
) -> UpdateHeader:
    """Read an output's header and check that it matches the manifest's plan and total weight."""
    tag = _tag(document)
    try:
        reader = UpdateReader(output, [UpdateObject(info.key, info.etag)])
        header = reader.header(0, info.size, MAX_HEADER, format_=safetensors)
    except ObjectGone:
        raise output_changed(output, info) from None
    except UpdateError as error:
        raise RoundFailed(
            Reason.FOREIGN_OUTPUT, f"{output.name}/{info.key} was not written by a round: {error}"
        ) from None
    if header.metadata.get(PLAN_TAG) != tag or header.metadata.get(
        "gradsharding.num_examples"
    ) != str(weight):
        raise RoundFailed(
            Reason.FOREIGN_OUTPUT,
            f"{output.name}/{info.key} does not match the plan and total weight in its manifest",
        )
    return header


def model_reader(
    output: Bucket, info: ObjectInfo, document: Mapping[str, Any], weight: int
) -> tuple[UpdateHeader, Read]:
    """Return the model's header and a block reader.

    The index of a multi-file model must match its files exactly.
    """
    if "files" not in document:
        header = output_header(output, info, document, weight)
        return header, partial(read_output_block, output, info, header.data_start)
    infos = []
    for key in file_keys_of(document, info.key):
        file = output.stat(key)
        if file is None:
            raise RoundFailed(
                Reason.NO_OUTPUT,
                f"{output.name}/{key} no longer exists, so the model cannot be verified",
            )
        infos.append(file)
    headers = [output_header(output, file, document, weight) for file in infos]
    header = joined(headers)
    layout = TensorLayout.of((tensor.name, tensor.dtype, tensor.shape) for tensor in header.tensors)
    files = [
        OutputFile(file.key, len(own.tensors)) for file, own in zip(infos, headers, strict=True)
    ]
    metadata = output_metadata(_tag(document), weight)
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


def _tag(document: Mapping[str, Any]) -> str:
    plan = document.get("plan")
    plan = plan if isinstance(plan, dict) else {}
    return f"{document.get('round')}/{plan.get('revision')}/{plan.get('sha256')}"


def update_reader(
    updates: Bucket,
    participant: Participant,
    layout: TensorLayout,
    selection: Selection | None = None,
    *,
    omits_integers: bool = False,
) -> Callable[[Run], bytes]:
    """Return a block reader for the version of an update that the round read.

    The tensors that ``selection`` keeps must match the layout. ``omits_integers`` means that the
    round left out the integer tensors that only some of its deltas contain.
    """
    sizes = []
    for one in participant.objects:
        info = updates.stat(one.key, one.version_id)
        if info is None or info.etag != one.etag:
            raise update_gone(participant, info is None)
        sizes.append(info.size)
    reader = UpdateReader(updates, participant.objects)
    try:
        header = joined([reader.header(n, size, MAX_HEADER) for n, size in enumerate(sizes)])
        if selection is not None:
            header = replace(header, tensors=selection.of(header.tensors))
        if omits_integers:
            header = replace(header, tensors=floating_only(header.tensors))
        found = extents(layout, header)
    except ObjectGone as error:
        raise update_gone(participant, error.status == 404) from None
    except UpdateError as error:
        raise RoundFailed(
            Reason.UPDATE_UNREADABLE, f"{participant.key} does not match the output: {error}"
        ) from None
    return partial(_read_update, reader, participant, found)


def update_gone(participant: Participant, removed: bool) -> RoundFailed:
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


def _read_update(
    reader: UpdateReader, participant: Participant, found: Sequence[Extent], block: Run
) -> bytes:
    try:
        return reader.read(found, block.start, block.end)
    except ObjectGone as error:
        raise update_gone(participant, error.status == 404) from None


def read_output_block(output: Bucket, info: ObjectInfo, data_start: int, block: Run) -> bytes:
    try:
        return output.read(info.key, data_start + block.start, block.end - block.start, info.etag)
    except ObjectGone:
        raise output_changed(output, info) from None
