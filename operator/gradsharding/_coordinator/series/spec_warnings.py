"""Warn about a series' spec that is valid, but probably not what its author meant. No I/O."""

from gradsharding.api.series import SeriesSpec
from gradsharding.api.trainer_settings import settings_warnings
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode
from gradsharding.formats.header import listed


def spec_warnings(series: SeriesSpec) -> tuple[ModelWarning, ...]:
    """Return the warnings about mistyped settings and misplaced fields."""
    warnings = settings_warnings(series.trainer_settings) + _misplaced_fields(series)
    warnings += _unweighted_members(series)
    # A new series refuses them, so these come from an edit, or from an earlier release.
    for message in series.octal_numbers:
        warnings += (ModelWarning(WarningCode.SUSPICIOUS_SETTING, message),)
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
    problems = []
    if "suspend" in (series.trainer_settings or {}):
        problems.append(
            "spec.trainerSettings.suspend goes only to the trainers: to pause the series, move it "
            "to spec.suspend"
        )
    if series.template.get("suspend"):
        problems.append(
            "spec.template.suspend is only copied to each new round: to pause the series, move it "
            "to spec.suspend"
        )
    if not problems:
        return ()
    return (ModelWarning(WarningCode.MISPLACED_FIELD, "; ".join(problems)),)
