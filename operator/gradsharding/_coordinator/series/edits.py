"""Decide how an edit of its spec applies to a running series. No I/O.

A step adopts every valid edit, except for one that needs a new connection to the store. The
operator then opens a new session, and ``run`` has to be restarted.
"""

from dataclasses import replace

from gradsharding._coordinator.series.records import immutable_fields
from gradsharding._shared.secure.roster import default_threshold
from gradsharding.api.members import Member, in_sample
from gradsharding.api.series import CANNOT_CHANGE, HAS_TRAINED, IMMUTABLE, SeriesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ResourceError


def check_edit(running: SeriesSpec, edited: SeriesSpec) -> None:
    """Raise ResourceError for an edit that the API server rejects in a cluster."""
    if edited.name != running.name:
        raise ResourceError(f"metadata.name {CANNOT_CHANGE}")
    if running.members is not None and edited.members is None:
        raise ResourceError(
            "spec.members must stay set, or any update would count: write 'members: []' to admit "
            "nobody"
        )
    if running.rounds and not edited.rounds:
        raise ResourceError(f"spec.rounds {HAS_TRAINED}")
    old = immutable_fields(running)
    new = immutable_fields(edited)
    for path in IMMUTABLE:
        if old.get(path) != new.get(path):
            raise ResourceError(f"spec.{path} {CANNOT_CHANGE}")


def on_same_connection(running: SeriesSpec, edited: SeriesSpec) -> SeriesSpec:
    """Return the edited spec with the store, the pointer and the Secrets that are in use."""
    template = {name: value for name, value in edited.template.items() if name != "store"}
    if "store" in running.template:
        template["store"] = running.template["store"]
    return replace(edited, template=template, pointer=running.pointer, secrets=running.secrets)


def needs_new_connection(running: SeriesSpec, edited: SeriesSpec) -> bool:
    """Return whether a session cannot adopt all of an edit."""
    has_same_secrets = running.secrets.matches(edited.secrets)
    return on_same_connection(running, edited) != edited or not has_same_secrets


def members_of(series: SeriesSpec, round_: RoundSpec) -> tuple[Member, ...] | None:
    """Return the members of a collecting round, which follow its series' list where they can."""
    if series.members is None or round_.updates.max_count is not None:
        return round_.members
    return in_sample(series.trainers or (), round_.sample)


def lowers_quorum(series: SeriesSpec, round_: RoundSpec) -> bool:
    """Return whether a round that started now would need fewer updates than this one."""
    return series.round(series.first_round, None).least_updates < round_.least_updates


def awaits_silent_in(series: SeriesSpec, round_: RoundSpec | None) -> bool:
    """Return whether a collecting round renews its deadline for silent members.

    A running secure round keeps its quorum, so it must end for a lower one to apply. A default
    threshold that only follows a removal is no reason to end it, since the remaining members may
    fill its quorum. If they are too few, the round itself stops waiting.
    """
    if not series.awaits_silent:
        return False
    if round_ is None or round_.secure is None or series.secure is None:
        return True
    threshold = series.secure.threshold or default_threshold(len(round_.secure.roster.names))
    min_count = series.round(series.first_round, None).updates.min_count
    quorum_without_removals = max(min_count, threshold)
    return quorum_without_removals >= round_.least_updates or not lowers_quorum(series, round_)
