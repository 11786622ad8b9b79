"""Render the results of ``doctor`` as rows or JSON."""

from collections.abc import Sequence
from typing import Any

from gradsharding._shared.store import Bucket
from gradsharding._shared.store.checks import Finding, Result
from gradsharding._shared.store.checks.site_path import ADDRESS_CHECK
from gradsharding.cli.ui.terminal import print_table
from gradsharding.errors.reason import Reason

_WORDS = {Result.HOLDS: "ok", Result.BROKEN: "NO", Result.UNTRIED: "-"}
_WIDTH = 22


def show(finding: Finding) -> None:
    """Print the result of one check."""
    fact = finding.fact
    rows = [(f"{_WORDS[finding.result]:3}{fact.name}".ljust(_WIDTH), fact.holds)]
    if finding.saw:
        rows.append(("", f"observed: {finding.saw}"))
    if finding.result is Result.BROKEN and fact.without:
        rows.append(("", f"without it {fact.without}"))
    if finding.mend:
        rows.append(("", f"fix: {finding.mend}"))
    print_table(rows)


def summary_line(findings: Sequence[Finding]) -> str:
    """Summarize all checks in one line."""
    required = [finding.fact.name for finding in findings if finding.prevents]
    passed = sum(finding.result is Result.HOLDS for finding in findings)
    count = f"{passed} of {len(findings)} checks passed"
    if required:
        return f"{count}. Rounds cannot run until these are fixed: {', '.join(required)}"
    failed = [finding.fact.name for finding in findings if finding.result is Result.BROKEN]
    optional = f" (optional checks failed: {', '.join(failed)})" if failed else ""
    skipped = [finding.fact.name for finding in findings if finding.result is Result.UNTRIED]
    caveat = " The address that sites use was not checked." if ADDRESS_CHECK in skipped else ""
    return f"{count}{optional}. Rounds can run on this store.{caveat}"


def findings_json(bucket: Bucket, findings: Sequence[Finding]) -> dict[str, Any]:
    """Build the output of ``doctor --json``."""
    prevents = any(finding.prevents for finding in findings)
    return {
        "succeeded": not prevents,
        **({"reason": str(Reason.STORE_UNSUPPORTED)} if prevents else {}),
        "message": summary_line(findings),
        "store": bucket.origin,
        "bucket": bucket.name,
        "facts": [
            {
                "name": finding.fact.name,
                "result": str(finding.result),
                "needed": not finding.fact.without,
                "holds": finding.fact.holds,
                "saw": finding.saw,
                "mend": finding.mend,
            }
            for finding in findings
        ],
    }
