"""Let each seed concentrate on one part of the product.

A fault often needs a feature, an open round and a certain event at once. Independent draws bring
these together too rarely for the few seeds of ``make test``.
"""

from dataclasses import dataclass, field

from simulation import events
from simulation.features import POLICIES, members

FAVORED = 12
"""The factor by which a theme's events are more likely."""


@dataclass(frozen=True)
class Theme:
    """``fields`` override the drawn features. With ``has_straggler``, a site holds a round open."""

    fields: dict = field(default_factory=dict)
    favorites: tuple = ()
    modes: tuple = ("run", "operator")
    has_straggler: bool = False

    def weights(self, world):
        return {
            event: weight * (FAVORED if event in self.favorites else 1)
            for event, weight in events.possible_events(world).items()
        }


THEMES = {
    "anything": Theme(),
    "members": Theme({"members": members("ab")}, (events.change_members, events.restore_backup)),
    "keys": Theme(
        {"members": members("ab"), "rounds": 3},
        (events.replace_secret_key, events.add_access_key, events.change_credentials_secret),
        modes=("operator",),
        has_straggler=True,
    ),
    "history": Theme(
        {"best": {"metric": "loss"}, "retention": {"rounds": 2}, "evaluation": None},
        (events.spoil_summary, events.discard_round),
    ),
    "evaluators": Theme(
        {"members": members("ab", evaluators="e"), "evaluation": {"deadlineSeconds": 40}},
        (events.change_roles, events.slow_down_site),
    ),
    "failures": Theme(
        {"min_count": 2, "rounds": 3, **POLICIES[1]},
        (events.lose_site, events.slow_down_site),
        has_straggler=True,
    ),
    "sampling": Theme(
        {"members": members("abcd"), "sampling": {"count": 2}, "lateUpdates": None, "best": None},
        (events.change_sampling, events.lose_site, events.start_second_runner),
    ),
}
