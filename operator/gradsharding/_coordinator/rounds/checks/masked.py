"""Accept the masked updates of a secure round. The protocol checks their statements. No I/O."""

from collections.abc import Sequence

from gradsharding._coordinator.planning.inputs.layout import Located, TensorLayout, placed
from gradsharding._coordinator.planning.inputs.secure import locate_words
from gradsharding._coordinator.rounds.reading.collected import (
    Accepted,
    Collected,
    Rejection,
    Update,
)
from gradsharding._shared.secure.phases import Phase, message_key
from gradsharding._shared.secure.roster import Roster
from gradsharding.errors import UpdateError
from gradsharding.formats import UpdateHeader
from gradsharding.formats.header import listed
from gradsharding.formats.metadata.loaders import known_ties
from gradsharding.formats.metadata.masked import MASKED
from gradsharding.formats.metadata.metrics import METRICS

NOT_MASKED = (
    "it is not masked, but the round has spec.secureAggregation: delete it, since anyone who can "
    "read the bucket can read it, and take part with 'gradsharding join --identity --roster'"
)
NOT_ON_ROSTER = "its key is not MEMBER.safetensors for a member on the round's roster"


def statement_of(header: UpdateHeader) -> str:
    """Return the statement of a masked file. Raises UpdateError for metadata that it cannot have."""
    if MASKED not in header.metadata:
        raise UpdateError(NOT_MASKED)
    tied = known_ties(header.metadata, {tensor.name for tensor in header.tensors})
    if others := sorted(header.metadata.keys() - {MASKED, METRICS, *tied}):
        raise UpdateError(f"a masked update may not have the metadata {listed(others)}")
    return header.metadata[MASKED]


def match_masked(
    inspected: Sequence[Update | Rejection], layout: TensorLayout, roster: Roster, prefix: str
) -> Collected:
    """Accept the updates that hold exactly the layout's words, with their roster weights."""
    weights = {
        message_key(prefix, Phase.UPDATE, member.name): member.weight for member in roster.members
    }
    accepted = list[Accepted]()
    rejected = list[Rejection]()
    known: dict[int, Located] = {}  # headers with equal tensors share one tuple
    for update in inspected:
        if isinstance(update, Rejection):
            rejected.append(update)
        elif update.key not in weights:
            rejected.append(Rejection(update.key, update.etag, NOT_ON_ROSTER))
        else:
            try:
                fit = known.get(id(update.header.tensors)) or locate_words(layout, update.header)
            except UpdateError as error:
                rejected.append(
                    Rejection(update.key, update.etag, f"compared with the base, {error}")
                )
                continue
            known[id(update.header.tensors)] = fit
            extents = placed(fit.extents, update.header)
            accepted.append(Accepted(update, weights[update.key], extents, fit.spans))
    return Collected(len(inspected), layout if accepted else None, tuple(accepted), tuple(rejected))
