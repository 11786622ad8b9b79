"""Write a model as an ``.npz`` archive, for ``numpy.load``."""

import zipfile
from pathlib import Path

import numpy as np

from gradsharding._site.model_files.filesystem import explain_full_disk, replacing
from gradsharding._site.model_files.mapped import load


def write_archive(model: Path, target: Path) -> None:
    """Write the arrays in the model's order. Raises UpdateError and OSError."""
    arrays = load(model)
    # numpy.savez would take arrays named "file" and "allow_pickle" for its own arguments.
    with (
        explain_full_disk(target.parent, "for the archive"),
        replacing(target) as file,
        zipfile.ZipFile(file, "w") as archive,
    ):
        for name, array in arrays.items():
            # The format has no bfloat16, and float32 holds each of its values.
            values = array.astype(np.float32) if array.dtype.name == "bfloat16" else array
            with archive.open(f"{name}.npy", "w", force_zip64=True) as member:
                np.lib.format.write_array(member, values, allow_pickle=False)
