"""Download models and upload updates as named arrays."""

import re
import tempfile
from collections.abc import Mapping, Sequence
from numbers import Real
from pathlib import Path
from typing import Any

from gradsharding._site.model_files.mapped import load
from gradsharding._site.transport.connection.store import Store
from gradsharding._site.transport.download import download
from gradsharding._site.transport.upload import upload
from gradsharding.errors import UpdateError


def fetch(store: Store, key: str, names: Sequence[str]) -> dict[str, Any]:
    """Download a model as read-only arrays, backed by a temporary file that is already unlinked.

    Args:
        store: The bucket.
        key: The model's key.
        names: The order of the arrays, which many apps rely on and files do not preserve. Names
            that the model lacks are skipped. Other arrays follow in natural sort order.

    Returns:
        The arrays by name.

    Raises:
        StoreError: The download failed.
        UpdateError: The model uses bfloat16, or has none of ``names``.
    """
    with tempfile.TemporaryDirectory(prefix="gradsharding-") as folder:
        path = Path(folder, "model.safetensors")
        download(store, key, path)
        tensors = load(path)
    if any(tensor.dtype.name == "bfloat16" for tensor in tensors.values()):
        raise UpdateError(
            f"the model {key!r} uses bfloat16, which the framework's arrays do not support: "
            "convert it to float32"
        )
    if names and not set(names) & set(tensors):
        raise UpdateError(
            f"the model {key!r} has none of the app's initial arrays: "
            "use the initial model of this app"
        )
    known = [name for name in names if name in tensors]
    return {
        name: tensors[name] for name in dict.fromkeys([*known, *sorted(tensors, key=_natural_key)])
    }


def _natural_key(name: str) -> list[str | int]:
    """Build a sort key that puts ``layer_10`` after ``layer_9``."""
    pieces = re.split("([0-9]+)", name)
    return [int(piece) if index % 2 else piece for index, piece in enumerate(pieces)]


def send(
    store: Store,
    key: str,
    arrays: Mapping[str, Any],
    num_examples: int,
    *,
    snapshot: bool = False,
) -> None:
    """Upload arrays as an update, replacing any from an earlier attempt.

    Args:
        store: The bucket.
        key: The update's key.
        arrays: The arrays by name.
        num_examples: The update's weight.
        snapshot: Copy the arrays first, in case another thread modifies them.

    Raises:
        UpdateError: A round would reject the update.
        StoreError: The upload failed.
    """
    upload(arrays, store, key, num_examples=num_examples, replace=True, snapshot=snapshot)


def whole_weight(value: object, name: str) -> int:
    """Convert the weight that a client reported to an integer.

    Frameworks accept any number. Rounds sum integers, so that results do not depend on the order.

    Args:
        value: The reported weight.
        name: The name of its field, for the error message.

    Returns:
        The weight.

    Raises:
        UpdateError: The value is not a whole number.
    """
    if not isinstance(value, Real) or not float(value).is_integer():
        raise UpdateError(
            f"{name} of the reply must be a whole number, not {value!r}: "
            "return the number of training examples from the app"
        )
    return int(float(value))
