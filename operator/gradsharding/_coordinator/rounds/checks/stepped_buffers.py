"""Warn if a server optimizer or noise may change tensors that are not trained."""

from collections import Counter
from collections.abc import Iterator, Sequence

from gradsharding._coordinator.planning.plan import Plan
from gradsharding._coordinator.rounds.state.warnings import MAX_BUFFERS, changes_parameters
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode
from gradsharding.formats.header import listed
from gradsharding.formats.metadata.buffers import exact_patterns, marked_buffers
from gradsharding.formats.tensor_roles import spectral_vectors, statistics
from gradsharding_reducer.task import has_state

_MESSAGE = (
    "{names} are buffers of the sites' model, but the round treats them as parameters. "
    "Unless they are constant, that can ruin the model: start again with aggregation.buffers or "
    "--buffers set to {patterns}"
)


def stepped_buffers(plan: Plan, marks: Sequence[str]) -> Iterator[ModelWarning]:
    """Warn from the updates' ``marks``, or else from the usual names of statistics.

    After the round that starts the state, only the usual names that ``buffers`` omits count.
    """
    vectors = plan.base_model.vectors if plan.base_model else ()
    starts_state = bool(vectors) and not any(vector.before for vector in vectors)
    # A custom method may be meant to get buffers, and an empty list is a decision.
    is_intended = plan.method.custom is not None or plan.buffers == ()
    if not (starts_state or plan.buffers) or is_intended or not changes_parameters(plan):
        return
    layout = plan.layout
    floats = {tensor.name for tensor in layout.combined if has_state(tensor.dtype)}
    # The warning about spectral norm has its own patterns.
    stepped = floats - layout.statistics - layout.quantized - spectral_vectors(floats)
    marked = marked_buffers(_agreed_mark(plan, marks), floats)
    if marked is None or not starts_state:
        marked = statistics(floats)
    if found := marked & stepped:
        names = [tensor.name for tensor in layout.tensors]
        patterns = listed(exact_patterns(found | layout.statistics, names), MAX_BUFFERS)
        message = _MESSAGE.format(names=listed(sorted(found)), patterns=patterns)
        yield ModelWarning(WarningCode.BUFFERS_UNMATCHED, message)


def _agreed_mark(plan: Plan, marks: Sequence[str]) -> str:
    """Return the majority's mark. As with other metadata, a round with noise publishes none."""
    ((mark, count),) = Counter(marks).most_common(1)
    return mark if 2 * count > len(marks) and plan.noise_multiplier is None else ""
