"""Warn about a series' spec that is valid, but probably not what its author meant. No I/O."""

from gradsharding.api.members import sampling_warnings
from gradsharding.api.series import SKIP, SeriesSpec
from gradsharding.api.trainer_settings import settings_warnings
from gradsharding.errors import ModelWarning
from gradsharding.formats.header import listed
from gradsharding.reason import WarningCode

_STEERING_FIELDS = ("suspend", "discardedRounds")
"""Without patience, which many trainers have as a setting of their own."""

_SILENCE_SKIPS_ROUNDS = ModelWarning(
    WarningCode.SILENCE_SKIPS_ROUNDS,
    "while its sites cannot reach the store, this series skips a round at every deadline, until "
    "none is left. Set spec.onSilentMembers to Wait, or to Fail to keep this behavior",
)

_SUMS_COMPARABLE = ModelWarning(
    WarningCode.SUMS_COMPARABLE,
    "this secure series has gone back, so two rounds start from the same model. If a site takes "
    "part in only one of them, the difference of their results reveals its update. Tell the sites, "
    "and have the same ones take part in both",
)


def spec_warnings(series: SeriesSpec) -> tuple[ModelWarning, ...]:
    """Return the warnings about mistyped settings, misplaced fields and poor combinations."""
    warnings = settings_warnings(series.trainer_settings) + _misplaced_fields(series)
    warnings += _unweighted_members(series)
    if series.sampling is not None and series.sampling.count < len(series.trainer_names):
        warnings += sampling_warnings(series.compression)
    if series.on_round_failure == SKIP and series.on_silent_members is None:
        warnings += (_SILENCE_SKIPS_ROUNDS,)
    if series.secure is not None and series.restarts.latest is not None:
        warnings += (_SUMS_COMPARABLE,)
    return warnings


def _unweighted_members(series: SeriesSpec) -> tuple[ModelWarning, ...]:
    """Find the members that would train, only for Explicit weighting to reject their updates."""
    weights = (series.template.get("aggregation") or {}).get("weights")
    if not weights:
        return ()
    named = {name.partition("/")[0] for name in weights}  # an entry may name a member's file
    lacking = [name for name in series.trainer_names if name not in named]
    if not lacking:
        return ()
    message = (
        f"spec.template.aggregation.weights has no entry for {listed(lacking)}, so every round "
        "rejects their updates: add one for each member that trains"
    )
    if unknown := sorted(named.difference(series.trainer_names)):
        message += f", or correct {listed(unknown)}"
    return (ModelWarning(WarningCode.SUSPICIOUS_SETTING, message),)


def _misplaced_fields(series: SeriesSpec) -> tuple[ModelWarning, ...]:
    """Find the fields that are indented too far, into a section that accepts them."""
    problems = [
        f"spec.trainerSettings.{name} goes only to the trainers: to steer the series, move it to "
        f"spec.{name}"
        for name in _STEERING_FIELDS
        if name in (series.trainer_settings or {})
    ]
    if series.template.get("suspend"):
        problems.append(
            "spec.template.suspend is only copied to each new round: to pause the series, move it "
            "to spec.suspend"
        )
    if not problems:
        return ()
    return (ModelWarning(WarningCode.MISPLACED_FIELD, "; ".join(problems)),)
