"""Read, check and reuse the initial model of a Flower app."""

from contextlib import suppress
from dataclasses import replace
from pathlib import Path

import numpy as np

from gradsharding._site.flower_apps.instructions import CONFIG_FILE, are_unnamed, read_instructions
from gradsharding._site.joining.errors import SetupError
from gradsharding._site.joining.weights import Weights, in_order, read_weights
from gradsharding._site.model_files.mapped import load
from gradsharding._site.transport.connection.access import Access
from gradsharding._site.transport.download import download
from gradsharding._site.transport.sources.conversion import (
    converted,
    names_before_conversion,
    needs_conversion,
)
from gradsharding.errors import StoreRefused

MODEL_FILE = "model.safetensors"


def read_given_model(path: Path, own: Weights, is_legacy: bool) -> Weights:
    """Read MODEL with the names and order of the app's ``own``, if it has one. Raises SetupError."""
    keeps_order = not path.is_dir() and needs_conversion(path)
    if keeps_order:
        with converted(path, None) as (file, _):
            weights = in_order(read_weights(file), list(names_before_conversion(path)))
    else:
        weights = read_weights(path)
    takes_list = are_unnamed(own) if own else is_legacy
    if takes_list:
        if not (keeps_order or are_unnamed(weights)):
            raise SetupError(
                f"the app takes its arrays by position, but {path} does not keep their order. "
                'Save them with numpy.savez("model.npz", *arrays).'
            )
        weights = {str(index): array for index, array in enumerate(weights.values())}
    if own and _shapes(weights) != _shapes(own):
        raise SetupError(
            f"the arrays in {path} have other names or shapes than the app's initial model. "
            "Give a model of this app, or omit it."
        )
    return in_order(weights, list(own))


def require_buffers(names: list[str], buffers: tuple[str, ...] | None, cause: str) -> None:
    """Raise SetupError if ``cause`` may treat statistics as weights, because no name tells them."""
    if buffers is None and are_unnamed(names):
        raise SetupError(
            f"the app's arrays have no names, so {cause} would also change any statistics among "
            "them, and could make a BatchNorm variance negative. Give their positions from 0, as in "
            "--buffers 4 --buffers 5, or pass --buffers none if the model has none."
        )


def adopt_stored_model(folder: Path, store: Access, prefix: str, *, with_config: bool) -> bool:
    """Replace the model in a folder by an earlier run's, because apps draw a new one each time.

    Returns whether that changed any values. A model with other tensors is not adopted, so that its
    upload reports the conflict. ``with_config`` adopts the stored configs too, and not only the ID.
    """
    key = prefix + MODEL_FILE
    if not _is_stored(store, key):
        return False
    copy = folder / ".stored"
    config = [CONFIG_FILE] if _is_stored(store, prefix + CONFIG_FILE) else []
    download(store, key, f"{copy}/", config=config)
    stored = load(copy / MODEL_FILE)
    drawn = load(folder / MODEL_FILE)
    if _shapes(stored) != _shapes(drawn):
        return False
    differs = not all(np.array_equal(stored[name], drawn[name]) for name in stored)
    (copy / MODEL_FILE).replace(folder / MODEL_FILE)
    with suppress(SetupError):  # The upload adds a missing config, and reports a foreign one.
        earlier = read_instructions(copy)
        kept = earlier if with_config else read_instructions(folder)
        replace(kept, run_id=earlier.run_id).write(folder)
    return differs


def _is_stored(store: Access, key: str) -> bool:
    try:
        return store.head(key) is not None
    except StoreRefused:  # Without ListBucket, AWS denies requests for missing keys.
        return False


def _shapes(weights: Weights) -> dict[str, tuple[int, ...]]:
    return {name: array.shape for name, array in weights.items()}
