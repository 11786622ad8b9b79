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
    from gradsharding._coordinator.planning.estimates.traffic import ClientBytes
    from gradsharding._tools.averaging.average import AverageResult, average
    from gradsharding._tools.plans.plan import CostEstimate, PlanResult, plan_round
    from gradsharding._tools.reports.ancestry import Ancestry, AncestryRound
    from gradsharding._tools.reports.evaluations import EvaluationSummary, SiteMetric
    from gradsharding._tools.reports.outliers import Outlier
    from gradsharding._tools.reports.reader import report_series
    from gradsharding._tools.reports.report import (
        LateUpdate,
        Participation,
        RoundSummary,
        SecureSummary,
        SeriesReport,
    )
    from gradsharding._tools.reports.shares import MemberShare, MemberTotal
    from gradsharding._tools.running.rounds import run_round
    from gradsharding._tools.running.series import run_series
    from gradsharding._tools.session.arguments import UsageError
    from gradsharding._tools.session.progress import RoundProgress
    from gradsharding._tools.session.results import RoundResult, SeriesResult
    from gradsharding._tools.setup.checks import CheckResult, StoreReport, check_store
    from gradsharding._tools.setup.invitations import InviteResult, invite
    from gradsharding._tools.setup.urls import IssuedUrls, issue_urls
    from gradsharding._tools.verification.verify_round import VerifyResult, verify_round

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
            from gradsharding._tools.averaging import average as averaging

            return getattr(averaging, name)
        from gradsharding._tools.plans import plan
        from gradsharding._tools.reports import ancestry, evaluations, reader, report, shares
        from gradsharding._tools.running import rounds, series
        from gradsharding._tools.session import progress, results
        from gradsharding._tools.setup import checks, invitations, urls
        from gradsharding._tools.verification import verify_round as verify

        modules = (
            checks,
            invitations,
            rounds,
            series,
            urls,
            plan,
            report,
            reader,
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
