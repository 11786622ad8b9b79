"""Keep a placeholder in the initial model from replacing the class weights of a site's loss."""

from collections.abc import Iterator
from contextlib import contextmanager

import torch
from torch.nn.modules.loss import _Loss

from gradsharding.errors import UpdateError
from gradsharding.formats import quoted


@contextmanager
def keeping_class_weights(model: torch.nn.Module) -> Iterator[None]:
    """Raise UpdateError if the block replaces a loss's unequal weights with equal ones."""
    own = {}
    for prefix, loss in model.named_modules():
        if isinstance(loss, _Loss):
            for name, weights in loss.named_buffers(prefix, recurse=False):
                if not _are_equal(weights):
                    own[name] = weights.clone()
    yield
    lost = [name for name in own if _are_equal(model.get_buffer(name))]
    for name in lost:
        model.get_buffer(name).copy_(own[name])  # or a second attempt with this model would pass
    if lost:
        raise UpdateError(
            f"the series' model would replace this site's class weights {quoted(lost[0])} with "
            "equal ones: ask the coordinator to start a series from the network without its loss, "
            "or to pass that tensor to `gradsharding init --exclude`"
        )


def _are_equal(weights: torch.Tensor) -> bool:
    if weights.numel() == 1:  # the positive class's, whereas the negative class has the weight 1
        return bool(weights.item() == 1)
    return len(weights.unique()) == 1
