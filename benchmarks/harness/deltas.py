"""Generate the inputs of a compressed round, and check its outputs bit for bit.

The updates come from the encoder that sites use, and the expected outputs from the independent
arithmetic of ``gradsharding verify``. Every file repeats a period of whole blocks, so gigabytes can
be generated and checked at copying speed.
"""

from __future__ import annotations

import urllib.request
from functools import cached_property
from math import ceil, prod
from typing import TYPE_CHECKING

import numpy as np
from harness.updates import URL_LIFETIME, put, weighted_mean

from gradsharding._shared.documents.keys import PATCH_SUFFIX
from gradsharding._tools.verification import quantized
from gradsharding.formats.metadata.content import CONTENT
from gradsharding.formats.metadata.encoding import chosen_encodings, describe
from gradsharding.formats.safetensors import write_packed
from gradsharding_reducer.encoding import BLOCK, QUANTIZATIONS
from gradsharding_reducer.quantization import quantize

if TYPE_CHECKING:
    from collections.abc import Iterable, Iterator

    from harness.updates import Workload
    from numpy.typing import NDArray

    from gradsharding._shared.store.s3.s3_bucket import S3Bucket

    Bytes = NDArray[np.uint8]

PERIOD_BLOCKS = 4099
"""It is prime, so a misplaced shard or part does not have the right bytes by accident."""

PREVIOUS = "previous/"
"""The prefix of the previous round's outputs."""

BASE_KEY = f"{PREVIOUS}model.safetensors"
RESIDUAL_NAME = "residual.safetensors"

_PART_BYTES = 64 << 20


def state_prefix(output: str) -> str:
    """Return the prefix under which a round writes its residual."""
    return f"{output}.state/"


class Deltas:
    """An F32 workload whose random models are sent as quantized deltas.

    The base is one more random model. It also serves as the previous round's residual, so that
    a store can keep both as one file.
    """

    def __init__(self, work: Workload, encoding: str) -> None:
        self._work = work
        self._encoding = encoding
        self._keeps_residual = QUANTIZATIONS[encoding].keeps_residual
        self._tensors = [(name, "F32", shape) for name, shape in work.layout.tensors]
        self._encoded = chosen_encodings(self._tensors, encoding, verbatim=())

    def upload_base(self, bucket: S3Bucket) -> None:
        """Upload the base, which is the same for every encoding."""
        put(bucket, BASE_KEY, write_packed(self._tensors, {}), _in_parts(self.data("base")))

    def upload_updates(self, bucket: S3Bucket) -> None:
        """Upload the update of the first client that has each random model."""
        work = self._work
        stored = [
            (name, *self._encoded[name].stored) if name in self._encoded else (name, dtype, shape)
            for name, dtype, shape in self._tensors
        ]
        marks = {CONTENT: "Deltas", **describe(self._encoded)}
        for client, key in enumerate(work.update_keys()[: work.distinct]):
            header = write_packed(stored, {"num_examples": str(work.weights[client]), **marks})
            put(bucket, key, header, _in_parts(self.data(f"update {client}")))

    def output_keys(self, output: str) -> dict[str, str]:
        """Return the keys of the model, the patch and any residual."""
        keys = {"model": output, "patch": output + PATCH_SUFFIX}
        if self._keeps_residual:
            keys["residual"] = state_prefix(output) + RESIDUAL_NAME
        return keys

    def wrong_outputs(self, bucket: S3Bucket, output: str) -> list[str]:
        """Name the outputs whose data differ in any bit."""
        keys = self.output_keys(output)
        return [file for file, key in keys.items() if not _holds(bucket, key, self.data(file))]

    def data(self, file: str) -> Iterator[Bytes]:
        """Yield the data of ``update N``, ``base``, ``model``, ``patch`` or ``residual``."""
        period = self._period[file].reshape(PERIOD_BLOCKS, -1)
        first = 0
        for name, _, shape in self._tensors:
            elements = prod(shape)
            is_encoded = name in self._encoded
            whole_blocks = elements // BLOCK if is_encoded else 0
            end = first + whole_blocks
            for start in range(first, end, PERIOD_BLOCKS):
                blocks = np.arange(start, min(start + PERIOD_BLOCKS, end))
                yield period[blocks % PERIOD_BLOCKS].ravel()
            # The period has neither padded blocks nor tensors that are too small to encode.
            if rest := elements - whole_blocks * BLOCK:
                yield self._files(end * BLOCK, rest, is_encoded)[file]
            first += ceil(elements / BLOCK)

    @cached_property
    def _period(self) -> dict[str, Bytes]:
        return self._files(0, PERIOD_BLOCKS * BLOCK, is_encoded=True)

    def _files(self, start: int, count: int, is_encoded: bool) -> dict[str, Bytes]:
        """Compute the round on a range of the random models, and return each file's bytes."""
        work = self._work
        base = work.values(work.distinct, start, start + count)
        files = {"base": base}
        deltas = []
        for number in range(work.distinct):
            update = delta = work.values(number, start, start + count)
            if is_encoded:
                update = quantize(self._encoding, delta.astype(np.float64))
                delta = quantized.decode(self._encoding, update.tobytes())[:count]
            files[f"update {number}"] = update
            deltas.append(delta)
        by_client = (deltas[client % work.distinct] for client in range(work.clients))
        step = weighted_mean(by_client, work.weights)
        if self._keeps_residual:
            step += base
        if is_encoded:
            patch = quantized.encode(self._encoding, step)
            model = (base + quantized.decode(self._encoding, patch)[:count]).astype(np.float32)
            files["patch"] = np.frombuffer(patch, np.uint8)
        else:
            model = (base + step).astype(np.float32)
            files["patch"] = model
        files["model"] = model
        applied = model.astype(np.float64) - base
        files["residual"] = (step - applied).astype(np.float32)
        return {file: values.view(np.uint8) for file, values in files.items()}


def _in_parts(pieces: Iterable[Bytes]) -> Iterator[Bytes]:
    """Join the pieces into parts that are large enough for a multipart upload."""
    held = []
    for piece in pieces:
        held.append(piece)
        if sum(map(len, held)) >= _PART_BYTES:
            yield np.concatenate(held)
            held = []
    if held:
        yield np.concatenate(held)


def _holds(bucket: S3Bucket, key: str, pieces: Iterable[Bytes]) -> bool:
    """Return whether a safetensors object has exactly these bytes after its header."""
    with urllib.request.urlopen(bucket.presign_get(key, None, URL_LIFETIME)) as response:
        header_bytes = int.from_bytes(response.read(8), "little")
        response.read(header_bytes)
        is_equal = all(response.read(len(piece)) == piece.tobytes() for piece in pieces)
        return is_equal and not response.read(1)
