"""Recognize an update that was trained on no examples. Importing this loads numpy."""

import os
from pathlib import Path

from gradsharding._site.model_files.locating import read_header
from gradsharding.errors import UpdateError
from gradsharding.formats import safetensors
from gradsharding.formats.metadata.num_examples import NUM_EXAMPLES, is_zero


def has_no_examples(update: object, num_examples: float | None) -> bool:
    """Check whether the given count is 0, or without one, that in a safetensors file's header."""
    if num_examples is not None:
        return is_zero(num_examples)
    if not isinstance(update, str | os.PathLike) or not Path(update).is_file():
        return False
    try:
        header = read_header(Path(update), safetensors)
    except UpdateError, OSError:
        return False  # the upload converts the file, or explains what is wrong with it
    return header.metadata.get(NUM_EXAMPLES) in ("0", "0.0")
