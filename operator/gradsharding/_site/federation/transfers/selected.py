"""Present only the tensors that a series aggregates, so that the others never leave the site."""

from __future__ import annotations

import os
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from gradsharding._site.federation.local_update import local_update
from gradsharding._site.transport.sources.content import header_of
from gradsharding._site.transport.sources.shards import ModelFile, OpenFiles, as_one_file
from gradsharding.formats import MODEL_HEADER_LIMIT, safetensors
from gradsharding.formats.metadata.frozen import with_selected_sketches
from gradsharding.formats.selection import check_selected

if TYPE_CHECKING:
    from collections.abc import Iterator, Mapping

    from numpy.typing import ArrayLike

    from gradsharding._site.transport.sources.content import Content, Update
    from gradsharding.errors import ModelWarning
    from gradsharding.formats.selection import TensorPatterns


def selected_arrays(
    arrays: Mapping[str, ArrayLike], patterns: TensorPatterns
) -> dict[str, ArrayLike]:
    """Select tensors in memory, without reading the others."""
    # ``upload`` explains a name that is not a string.
    names = [name for name in arrays if not isinstance(name, str) or patterns.takes(name)]
    return {name: arrays[name] for name in names}


@contextmanager
def selected_tensors(
    update: Update, patterns: TensorPatterns, num_examples: float | None, *, weighted: bool
) -> Iterator[tuple[Update | Content, tuple[ModelWarning, ...]]]:
    """Yield an update without the tensors that the patterns leave out, and warnings about it.

    Files are not copied. The other arguments are those of ``upload``.

    Raises:
        UpdateError: The update is invalid, or the patterns select none of its tensors.
    """
    if not isinstance(update, str | os.PathLike):
        selected = selected_arrays(update, patterns)
        if not selected:
            check_selected(())
        yield selected, ()
        return
    if Path(update).suffix == ".npy":  # its only tensor is selected, or the update is rejected
        yield update, ()
        return
    with local_update(update, num_examples, weighted=weighted) as local, OpenFiles() as opened:
        contents = [opened.add(path) for path in local.model.headers]
        files = [
            ModelFile(file, header_of(file, safetensors, MODEL_HEADER_LIMIT)) for file in contents
        ]
        check_selected(tuple(entry for file in files for entry in patterns.of(file.header.tensors)))
        metadata = {**local.model.metadata, **local.metadata}
        metadata = with_selected_sketches(metadata, patterns.takes)
        yield as_one_file(files, metadata, patterns.takes), local.warnings
