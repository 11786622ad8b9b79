"""Run, plan and verify aggregation rounds, and average checkpoints, from Python.

A resource is given as a file path or a mapping. Each function blocks until it is done, and returns
a frozen result. Errors are subclasses of `gradsharding.errors.GradsShardingError`. The functions
print nothing, install no signal handlers, and can be called while an event loop is running.

    from gradsharding import sdk

    result = sdk.run_round("round.yaml")
    assert sdk.verify_round("round.yaml").succeeded

Store credentials come from the environment or an AWS profile. `average` requires the `cli` extra,
and everything else the `operator` extra.
"""

from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from gradsharding.planning.estimates.traffic import ClientBytes
    from gradsharding.sdk.averaging import AverageResult, average
    from gradsharding.sdk.checks import CheckResult, StoreReport, check_store
    from gradsharding.sdk.inspection.ancestry import Ancestry, AncestryRound
    from gradsharding.sdk.inspection.evaluations import EvaluationSummary, SiteMetric
    from gradsharding.sdk.inspection.outliers import Outlier
    from gradsharding.sdk.inspection.plan import CostEstimate, PlanResult, plan_round
    from gradsharding.sdk.inspection.report import (
        LateUpdate,
        Participation,
        RoundSummary,
        SecureSummary,
        SeriesReport,
        report_series,
    )
    from gradsharding.sdk.inspection.shares import MemberShare, MemberTotal
    from gradsharding.sdk.inspection.verify import VerifyResult, verify_round
    from gradsharding.sdk.invitations import InviteResult, invite
    from gradsharding.sdk.rounds import run_round
    from gradsharding.sdk.series import run_series
    from gradsharding.sdk.session.arguments import UsageError
    from gradsharding.sdk.session.progress import RoundProgress
    from gradsharding.sdk.session.results import RoundResult, SeriesResult
    from gradsharding.sdk.urls import IssuedUrls, issue_urls

__all__ = [
    "Ancestry",
    "AncestryRound",
    "AverageResult",
    "CheckResult",
    "ClientBytes",
    "CostEstimate",
    "EvaluationSummary",
    "InviteResult",
    "IssuedUrls",
    "LateUpdate",
    "MemberShare",
    "MemberTotal",
    "Outlier",
    "Participation",
    "PlanResult",
    "RoundProgress",
    "RoundResult",
    "RoundSummary",
    "SecureSummary",
    "SeriesReport",
    "SeriesResult",
    "SiteMetric",
    "StoreReport",
    "UsageError",
    "VerifyResult",
    "average",
    "check_store",
    "invite",
    "issue_urls",
    "plan_round",
    "report_series",
    "run_round",
    "run_series",
    "verify_round",
]

if not TYPE_CHECKING:  # a type checker would accept any name

    def __getattr__(name: str) -> object:
        """Load modules on first use, because `average` must work without the `operator` extra."""
        if name not in __all__:
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        if name in ("AverageResult", "UsageError", "average"):
            from gradsharding.sdk import averaging

            return getattr(averaging, name)
        from gradsharding.sdk import checks, invitations, rounds, series, urls
        from gradsharding.sdk.inspection import ancestry, evaluations, plan, report, shares, verify
        from gradsharding.sdk.session import progress, results

        modules = (
            checks,
            invitations,
            rounds,
            series,
            urls,
            plan,
            report,
            evaluations,
            ancestry,
            shares,
            verify,
            progress,
            results,
        )
        return next(getattr(module, name) for module in modules if hasattr(module, name))

    def __dir__() -> list[str]:
        return sorted({*globals(), *__all__})
