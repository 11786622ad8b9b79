"""Run the checks on each update that a site sends, and on each model that it receives.

They are guesses from a sample, so they only warn. Their memory is in the state folder, because a
trial's workers keep nothing else of a site between rounds.
"""

from __future__ import annotations

import logging
from contextlib import contextmanager
from typing import TYPE_CHECKING

import numpy as np

from gradsharding._site.federation.compression_checks.drifting_rows import drifting_rows
from gradsharding._site.federation.compression_checks.negative_values import (
    negative_values,
    nonnegative_tensors,
)
from gradsharding._site.federation.compression_checks.sample import sample
from gradsharding._site.federation.compression_checks.undone_steps import (
    History,
    histories,
    undone_steps,
)
from gradsharding._site.model_files import floats
from gradsharding.formats.metadata.encoding import chosen_encodings
from gradsharding.formats.tensor_roles import statistics
from gradsharding_reducer.task import QUANTIZATIONS

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping

    from gradsharding._site.federation.state_folder import StateFolder
    from gradsharding._site.model_files.compressing import DeltaRules
    from gradsharding._site.model_files.spans import Tensor
    from gradsharding.errors import ModelWarning
    from gradsharding_reducer.elements import Doubles

    ListTensors = Callable[[], Mapping[str, Tensor]]
    """Reads a header, which takes time and can fail. It is called only if a check needs it."""

log = logging.getLogger("gradsharding.client")

_NONNEGATIVE = "nonnegative"
_STEPS = "steps"


class CompressionChecks:
    """The checks of one site, whose state folder must be open. ``warn`` gets each code once."""

    def __init__(self, state: StateFolder, warn: Callable[[str], object]) -> None:
        self._state = state
        self._warn = warn
        self._reported: set[str] = set()

    def check_update(
        self, list_update: ListTensors, base: Mapping[str, Tensor], rules: DeltaRules
    ) -> None:
        """Compare the trainer's tensors with the aggregated tensors of the round's model."""
        if rules.encoding is None:
            return
        with _advisory():
            update = list_update()
            sent = {name: base[name] for name in _encoded(base, rules) if name in update}

            def trained(name: str) -> Doubles:
                return _trained_sample(update[name], base[name], is_delta=rules.holds_deltas)

            names = nonnegative_tensors(sent, trained)
            if names != self._nonnegative():
                self._state.write(_NONNEGATIVE, {"names": names})
            if _leaves_errors(rules.encoding):
                self._report(drifting_rows(sent, trained))

    def check_model(self, list_model: ListTensors, rules: DeltaRules, *, is_next: bool) -> None:
        """Examine a model's aggregated tensors. ``is_next`` means one round after the last model."""
        if rules.encoding is None:
            return
        with _advisory():
            if names := self._nonnegative():
                self._report(negative_values(list_model(), names))
            if _leaves_errors(rules.encoding):
                record = self._state.read(_STEPS) if is_next else {}
                earlier = {name: History(*fields) for name, fields in record.items()}
                followed = histories(_encoded(list_model(), rules), earlier)
                self._report(undone_steps(followed))
                self._state.write(_STEPS, followed)

    def _nonnegative(self) -> list[str]:
        return list(self._state.read(_NONNEGATIVE).get("names", ()))

    def _report(self, warnings: Iterable[ModelWarning]) -> None:
        # Not through ``warnings.warn``, which a filter could turn into the failure of a round.
        for warning in warnings:
            if warning.code not in self._reported:
                self._reported.add(warning.code)
                self._warn(f"{warning.code}: {warning.message}")


@contextmanager
def _advisory() -> Iterator[None]:
    try:
        with np.errstate(all="ignore"):
            yield
    except Exception:  # If the fault matters, the transfer meets it too, and explains it.
        log.debug("skipped a check of the compression", exc_info=True)


def _leaves_errors(encoding: str) -> bool:
    """Check whether the encoding's errors stay in the model, because no residual corrects them."""
    return not QUANTIZATIONS[encoding].keeps_residual


def _encoded(model: Mapping[str, Tensor], rules: DeltaRules) -> dict[str, Tensor]:
    assert rules.encoding is not None
    kinds = ((tensor.name, tensor.dtype, tensor.shape) for tensor in model.values())
    names = chosen_encodings(kinds, rules.encoding, statistics(model, rules.buffers))
    return {name: model[name] for name in names}


def _trained_sample(update: Tensor, base: Tensor, *, is_delta: bool) -> Doubles:
    values = sample(update)
    start = sample(base)
    if is_delta:
        return start + values
    # A trainer with a narrower dtype has rounded even the values that it did not train.
    loaded = floats.rounded(start.ravel(), update.dtype).reshape(start.shape)
    return np.where(values == loaded, start, values)
