"""Check the header of a round's patch, and locate the model's blocks in its data."""

import math
from collections.abc import Collection, Mapping, Sequence

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._shared.store import Bucket, ObjectInfo
from gradsharding._tools.verification import quantized, reference
from gradsharding._tools.verification.manifest import CommittedRound
from gradsharding._tools.verification.outputs import CheckedOutput, FirstDifference, position
from gradsharding._tools.verification.reading import output_header, read_output_block
from gradsharding.errors import RoundFailed, UpdateError
from gradsharding.errors.reason import Reason
from gradsharding.formats import UpdateHeader
from gradsharding.formats.metadata.encoding import encoded_tensors
from gradsharding.formats.metadata.patch import patch_target
from gradsharding_reducer.task import DTYPES, Run

MIN_QUANTIZED_ELEMENTS = 4096


class Patch:
    """A patch as an output to compare.

    A block of the model must lie within one quantized tensor and start at one of its quantization
    blocks, or else contain no quantized tensor.
    """

    def __init__(
        self,
        output: Bucket,
        info: ObjectInfo,
        header: UpdateHeader,
        layout: TensorLayout,
        encodings: Mapping[str, str],
    ) -> None:
        self._output = output
        self._info = info
        self._data_start = header.data_start
        self._layout = layout
        self._encodings = encodings
        self._starts = {tensor.name: tensor.start for tensor in header.tensors}
        self.borders = frozenset(
            at
            for tensor in layout.combined
            if tensor.name in encodings
            for at in (tensor.start, tensor.end)
        )
        """The canonical offsets at which quantized tensors start and end."""

    def encoding(self, block: Run) -> str | None:
        """Return the quantization of a block, or None if the patch holds the model's bytes."""
        return self._encodings.get(self._layout.tensor_at(block.start).name)

    def size(self, blocks: Sequence[Run]) -> int:
        """Return the bytes that the patch has for these blocks."""
        return sum(span.end - span.start for span in map(self._span, blocks))

    def read(self, block: Run) -> bytes:
        """Implement ``Compared``."""
        return read_output_block(self._output, self._info, self._data_start, self._span(block))

    def _span(self, block: Run) -> Run:
        tensor = self._layout.tensor_at(block.start)
        encoding = self.encoding(block)
        start = block.start - tensor.start
        end = block.end - tensor.start
        if encoding is not None:
            width = DTYPES[block.dtype]
            start, end = (quantized.encoded_bytes(encoding, at // width) for at in (start, end))
        at = self._starts[tensor.name]
        return Run("U8", at + start, at + end)

    def difference(self, block: Run, at: int, actual: bytes, expected: bytes) -> FirstDifference:
        """Implement ``Compared``. A scale or sign has the position of its block's first element."""
        encoding = self.encoding(block)
        if encoding is None:
            return CheckedOutput("patch", self._layout, self.read).difference(
                block, at, actual, expected
            )
        size = quantized.block_bytes(encoding)
        number, within = divmod(at, size)
        blocks = [data[number * size : (number + 1) * size] for data in (actual, expected)]
        if encoding == "int1":
            index = 0
            values = [f"block byte {within} = {data[at]:#04x}" for data in (actual, expected)]
        elif within < quantized.SCALE_BYTES:
            index = 0
            scales = (stored_block[: quantized.SCALE_BYTES] for stored_block in blocks)
            values = [f"scale {reference.element('F32', scale)}" for scale in scales]
        else:
            codes = [quantized.unpack(encoding, stored_block)[1][0] for stored_block in blocks]
            index = int((codes[0] != codes[1]).argmax())
            values = [f"code {row[index]}" for row in codes]
        tensor = self._layout.tensor_at(block.start)
        index += (block.start - tensor.start) // DTYPES[block.dtype] + number * quantized.BLOCK
        last = math.prod(tensor.shape) - 1
        if index > last:
            index = last
            values = [f"padding {value}" for value in values]
        return FirstDifference(f"patch of {tensor.name}", position(tensor, index), *values)


def patch_of(
    round_: CommittedRound,
    model: ObjectInfo,
    data_start: int,
    layout: TensorLayout,
    verbatim: Collection[str],
) -> Patch | None:
    """Open the round's patch, if it wrote one, and check its header. Raises RoundFailed.

    Args:
        round_: The round.
        model: The round's model.
        data_start: The length of the model's header.
        layout: The model's layout.
        verbatim: The names of the statistics and of the tensors of a quantized model.
    """
    manifest = round_.manifest
    output = round_.output
    if manifest.patch is None:
        return None
    key = manifest.patch.key
    encoding = str(manifest.patch_encoding)
    round_.require(encoding in quantized.BITS and "files" not in manifest.document)
    base_state = round_.base_state()
    round_.require(base_state.deltas)
    info = round_.stat(key, "so the patch cannot be verified")
    header = output_header(round_, info)
    described = {
        name: (encoding, dtype, shape)
        for name, dtype, shape, _, _ in layout.combined
        if reference.is_float(dtype)
        and math.prod(shape) >= MIN_QUANTIZED_ELEMENTS
        and name not in verbatim
    }
    stored = [
        (name, "U8", (quantized.encoded_bytes(encoding, math.prod(shape)),))
        if name in described
        else (name, dtype, shape)
        for name, dtype, shape, _, _ in layout.combined
    ]

    def foreign(problem: str) -> RoundFailed:
        return RoundFailed(
            Reason.FOREIGN_OUTPUT,
            f"{output.name}/{key} is not the patch of {model.key}: {problem}",
        )

    try:
        target = patch_target(header.metadata)
        found = encoded_tensors(header)
    except UpdateError as error:
        raise foreign(str(error)) from None
    if found != described or not _same_tensors([tensor[:3] for tensor in header.tensors], stored):
        raise foreign("its tensors or their encodings do not match the model")
    if (target.base_key, target.base_etag) != (base_state.base.key, base_state.base.etag):
        raise foreign("it names another base than the manifest")
    if target.header != read_output_block(output, model, 0, Run("U8", 0, data_start)):
        raise foreign("it carries another header than the model's")
    return Patch(output, info, header, layout, dict.fromkeys(described, encoding))


def _same_tensors(
    actual: list[tuple[str, str, tuple[int, ...]]], expected: list[tuple[str, str, tuple[int, ...]]]
) -> bool:
    """Compare tensors and their order, except that of empty ones, which have no position."""
    return sorted(actual, key=_empty_last) == sorted(expected, key=_empty_last)


def _empty_last(tensor: tuple[str, str, tuple[int, ...]]) -> tuple[bool, str]:
    name, _, shape = tensor
    return (True, name) if 0 in shape else (False, "")
