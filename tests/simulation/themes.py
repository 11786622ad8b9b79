"""Let each seed concentrate on one part of the product.

A fault often needs a feature, an open round and a certain event at once. Independent draws bring
these together too rarely for the few seeds of ``make test``.
"""

from dataclasses import dataclass, field

from simulation import events
from simulation.features import POLICIES, members, random_best

FAVORED = 12
"""The factor by which a theme's events are more likely."""

SAMPLED = {"sampling": {"count": 2}, "lateUpdates": None}
"""A spec cannot have both."""
WAITING = {"onSilentMembers": "Wait", "min_count": 2}
RANKED = {"best": random_best, "retention": {"rounds": 2}, "rounds": 6, "compression": None}
CHANGES_OF_EVALUATORS = (
    events.rename_evaluator,
    events.change_test_set,
    events.add_evaluator,
    events.remove_evaluator,
)


@dataclass(frozen=True)
class Theme:
    """``fields`` override the drawn features, with values or functions that draw them.

    With ``has_straggler``, a site holds a round open. The theme's seeds take turns with the
    ``scoring_seconds`` that an evaluator needs for a model, and with the ``openings``. An opening is
    the first event, and comes halfway: a change of evaluators needs models before and after it.
    With ``sends_parts``, sites use multipart uploads, and one of these outlasts its round's deadline.
    With ``skips_round``, the events begin while the sites train the round after a skipped one.
    """

    fields: dict = field(default_factory=dict)
    favorites: tuple = ()
    modes: tuple = ("run", "operator")
    has_straggler: bool = False
    scoring_seconds: tuple = (1.0,)
    openings: tuple = ()
    test_growth: tuple = (1.0,)
    sends_parts: bool = False
    skips_round: bool = False

    def weights(self, world):
        return {
            event: weight * (FAVORED if event in self.favorites else 1)
            for event, weight in events.possible_events(world).items()
        }


def _with_some_evaluators(random):
    return members("ab", random.choice(["e", "ef"]))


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
        {"best": {"metric": "loss", "mode": "Min"}, "retention": {"rounds": 2}, "evaluation": None},
        (events.spoil_summary, events.discard_round),
    ),
    "lagging evaluators": Theme(
        {"members": members("ab", "e"), "evaluation": {"deadlineSeconds": 14}, **RANKED},
        (events.change_roles, events.slow_down_site, events.slow_down_evaluator),
        scoring_seconds=(3.0, 5.0, 8.0, 30.0),
    ),
    "changing evaluators": Theme(
        {"members": _with_some_evaluators, "evaluation": {"deadlineSeconds": 8}, **RANKED},
        CHANGES_OF_EVALUATORS,
        openings=CHANGES_OF_EVALUATORS,
    ),
    "evaluation added later": Theme(
        {"members": members("ab"), "evaluation": None, **RANKED},
        (events.change_test_set, events.change_evaluation, events.slow_down_site),
        openings=(events.add_evaluator, events.change_evaluation),
    ),
    "failures": Theme(
        {"min_count": 2, "rounds": 3, **POLICIES[1]},
        (events.lose_site, events.slow_down_site),
        has_straggler=True,
    ),
    "sampling": Theme(
        SAMPLED | {"members": members("abcde"), "min_count": 2, "rounds": 5, "best": None},
        (events.change_sampling, events.lose_sampled_sites, events.start_second_runner),
        openings=(events.lose_sampled_sites, events.expire_one_member),
    ),
    "sampling with an evaluator": Theme(
        SAMPLED | RANKED | {"members": members("abcd", "e"), "evaluation": {}},
        (events.change_sampling, events.lose_site, *CHANGES_OF_EVALUATORS),
        scoring_seconds=(1.0, 4.0),
        openings=(events.change_test_set, events.lose_sampled_sites, events.empty_site),
    ),
    "growing test sets": Theme(
        {"members": _with_some_evaluators, "evaluation": {"deadlineSeconds": 8}, **RANKED},
        (events.shorten_evaluation, events.restart_runner, events.delete_old_rounds),
        openings=(events.restart_runner, events.shorten_evaluation),
        test_growth=(1.5, 1.08, 1.3),
    ),
    "multipart uploads": Theme(
        {"members": members("ab"), "min_count": 2, "rounds": 3, "compression": None},
        (events.retry_failed_round, events.change_policy),
        sends_parts=True,
    ),
    "skipped rounds": Theme(
        {"rounds": 4, **POLICIES[2]},
        (events.change_policy, events.change_policy_and_restart, events.lower_rounds),
        openings=(events.change_policy, events.change_policy_and_restart),
        skips_round=True,
    ),
    "silent members": Theme(
        WAITING | {"members": members("ab"), "rounds": 3},
        (events.lose_site, events.slow_down_site),
        has_straggler=True,
    ),
    "silent samples": Theme(
        SAMPLED | WAITING | {"members": members("abcde"), "rounds": 4, "best": None},
        (events.lose_sampled_sites, events.lose_site),
        openings=(events.lose_sampled_sites,),
    ),
}
