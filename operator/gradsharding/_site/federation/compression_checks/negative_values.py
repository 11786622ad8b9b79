"""Notice that a tensor such as a variance comes back from a round with negative values."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding._shared.text import abbreviate
from gradsharding._site.federation.compression_checks.sample import sample, spread
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode
from gradsharding.formats import quoted

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from gradsharding._site.model_files.spans import Tensor
    from gradsharding_reducer.elements import Doubles

_MAX_TENSORS = 32
_MAX_NAMED = 3


def nonnegative_tensors(base: Mapping[str, Tensor], trained: Callable[[str], Doubles]) -> list[str]:
    """Name the tensors whose sample had no negative value, either before or after training."""
    # One block rules out ordinary weights, so a single variance among hundreds of them is found.
    candidates = [tensor for tensor in base.values() if sample(tensor, blocks=1).min() >= 0]
    names = []
    for tensor in spread(candidates, _MAX_TENSORS):
        before = sample(tensor)
        after = trained(tensor.name)
        # Values that this site does not train, such as initial zeros, may take any sign elsewhere.
        is_trained = (before != after).any()
        if is_trained and before.min() >= 0 and after.min() >= 0:
            names.append(tensor.name)
    return names


def negative_values(model: Mapping[str, Tensor], names: Iterable[str]) -> Iterator[ModelWarning]:
    """Warn about those of the ``nonnegative_tensors`` that are negative in a later model."""
    damaged = [name for name in names if name in model and sample(model[name]).min() < 0]
    if damaged:
        yield ModelWarning(
            WarningCode.NEGATIVE_VALUES,
            f"training left no negative values in {abbreviate(damaged, _MAX_NAMED, quoted)}, but "
            "the model came back with some, probably from compression or a server optimizer. Keep "
            "variances and counts exact: start a series that lists them in --buffers, which sets "
            "aggregation.buffers",
        )
