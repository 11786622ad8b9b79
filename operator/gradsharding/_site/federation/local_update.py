"""Present anything that ``upload`` accepts as a model file or as tensors, to be encoded."""

from __future__ import annotations

import os
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from gradsharding._site.model_files.locating import LocalModel, locate
from gradsharding._site.model_files.reading import stored_tensors
from gradsharding._site.model_files.writing import TensorToWrite
from gradsharding._site.transport.sources.content import content_of, header_of
from gradsharding._site.transport.sources.conversion import converted, needs_conversion
from gradsharding._site.transport.sources.model_folder import config_metadata, find_model
from gradsharding._site.transport.upload import require_weight
from gradsharding.formats import MODEL_HEADER_LIMIT, safetensors
from gradsharding.formats.metadata.content import marked_content
from gradsharding.formats.metadata.num_examples import NUM_EXAMPLES, read_num_examples, written
from gradsharding.formats.metadata.num_examples import NUM_EXAMPLES_OBJECT_METADATA as OBJECT_WEIGHT
from gradsharding.formats.names import incomplete_reason
from gradsharding_reducer.task import DELTAS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping, Sequence

    from gradsharding._site.model_files.spans import Tensor
    from gradsharding._site.transport.sources.content import Update
    from gradsharding.errors import ModelWarning

_NAME = "update.safetensors"


class LocalUpdate(NamedTuple):
    """An update on disk or in memory.

    Attributes:
        weights: A safetensors or ``.npy`` file, an index, or tensors.
        model: Their headers and their own metadata.
        metadata: Entries to add to that: a folder's config, and the given weight.
        warnings: What the file leaves out.
        check_unchanged: Raises UpdateError if the tensors were modified. Call it after reading them.
    """

    weights: Path | Sequence[TensorToWrite]
    model: LocalModel
    metadata: Mapping[str, str]
    warnings: tuple[ModelWarning, ...] = ()
    check_unchanged: Callable[[], None] = lambda: None  # every read of a file checks it

    @property
    def is_encoded(self) -> bool:
        """Whether the update has encoded tensors already."""
        return any(header.encodings for header in self.model.headers.values())

    def holds_deltas(self, default: str) -> bool:
        """Check whether the update holds deltas. ``default`` is the content of an unmarked one."""
        return (marked_content(self.model.metadata) or default) == DELTAS

    def tensors(self) -> Mapping[str, Tensor]:
        """List the tensors by name. Their values can be read repeatedly."""
        if isinstance(self.weights, Path):
            return stored_tensors(self.model.headers)
        return {tensor.name: tensor for tensor in self.weights}


@contextmanager
def local_update(
    update: Update,
    num_examples: float | None = None,
    *,
    weighted: bool = False,
    snapshot: bool = False,
) -> Iterator[LocalUpdate]:
    """Find the weights of an update. A checkpoint is converted to a temporary file.

    The other arguments are those of ``upload``.

    Raises:
        UpdateError: The update is invalid, or its weight is missing or conflicts.
    """
    count = None if num_examples is None else int(written(num_examples))
    metadata = {} if count is None else {NUM_EXAMPLES: str(count)}
    if not isinstance(update, str | os.PathLike):
        require_weight(count, weighted=weighted)
        yield _in_memory(update, metadata, snapshot=snapshot)
        return
    warnings: list[ModelWarning] = []
    with ExitStack() as stack:
        if (path := Path(update)).is_dir():
            folder = find_model(path)
            metadata |= config_metadata(path)
            warnings += folder.warnings
            path = folder.weights
        if needs_conversion(path):
            require_weight(count, weighted=weighted)
            path, left_out = stack.enter_context(converted(path, count))
            warnings += left_out
        elif path.suffix != ".json" and (problem := incomplete_reason(path.name)) is not None:
            raise problem
        model = locate(path, safetensors)
        if count is not None:
            read_num_examples(model.metadata, {OBJECT_WEIGHT: str(count)})
        yield LocalUpdate(path, model, metadata, tuple(warnings))


def _in_memory(update: Update, metadata: Mapping[str, str], *, snapshot: bool) -> LocalUpdate:
    content = content_of(update, _NAME, None, snapshot=snapshot)
    # Without the weight, which ``content_of`` defaults to 1.
    header = replace(
        header_of(content, safetensors, MODEL_HEADER_LIMIT), metadata=safetensors.PYTORCH
    )
    at = header.data_start
    model = LocalModel({Path(_NAME): header}, header.metadata)
    tensors = [
        TensorToWrite(name, dtype, shape, [memoryview(content.read(at + start, at + end))])
        for name, dtype, shape, start, end in header.tensors
    ]
    return LocalUpdate(tensors, model, metadata, check_unchanged=content.check_unchanged)
