"""Keep a placeholder in the initial model from replacing the class weights of a site's loss."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch.nn.modules.loss import _Loss

from gradsharding._site.pytorch.state import innermost
from gradsharding.errors import UpdateError
from gradsharding.formats.header import listed


@contextmanager
def keeping_class_weights(model: torch.nn.Module) -> Iterator[None]:
    """Raise UpdateError if the block replaces a loss's unequal weights with equal ones."""
    model = innermost(model)  # ``--exclude`` takes names without wrappers
    own = {}
    for prefix, loss in model.named_modules():
        if isinstance(loss, _Loss):
            for name, weights in loss.named_buffers(prefix, recurse=False):
                if name.endswith("weight") and not _are_equal(name, weights):
                    own[name] = weights.clone()
    yield
    lost = [name for name in own if _are_equal(name, model.get_buffer(name))]
    for name in lost:
        model.get_buffer(name).copy_(own[name])  # or a second attempt with this model would pass
    if lost:
        raise UpdateError(
            f"the series' model would replace this site's class weights {listed(lost)} with "
            "equal ones: ask the coordinator to start a series from the network without its loss, "
            "or to name them in `gradsharding init --exclude`"
        )


def _are_equal(name: str, weights: torch.Tensor) -> bool:
    values = set(weights.unique().tolist())
    if name.endswith("pos_weight"):
        values.add(1)  # the negative class's
    return len(values) == 1
