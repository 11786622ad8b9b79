"""Fit the checks of a site's path to a series, for ``doctor`` and ``invite``."""

import math
from contextlib import suppress

from gradsharding._coordinator.members.upload_layout import upload_layout
from gradsharding._shared.store import Bucket
from gradsharding._shared.store.checks import Bench, Fact, Finding, examine
from gradsharding._shared.store.checks.site_path import SitePath
from gradsharding._shared.transfer_sizes import part_size
from gradsharding._tools.plans.site_needs import describe_site
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import ModelWarning, StoreError
from gradsharding.errors.reason import WarningCode

_QUICK_BYTES = (1 << 20) + 1
"""Just above nginx's default limit on request bodies."""
_QUICK_TIMEOUTS = (2.0, 5.0)


def site_checks(series: SeriesSpec, output: Bucket) -> tuple[Fact, ...]:
    """Return the checks of the path that the sites of a series take."""
    return _site_path(series, output).facts()


def gateway_warnings(series: SeriesSpec, bench: Bench) -> tuple[ModelWarning, ...]:
    """Warn about the faults that a few small requests reveal. An outage causes no warning."""
    path = _site_path(series, bench.bucket)
    path.timeouts = _QUICK_TIMEOUTS
    if path.request_bytes is not None:
        path.request_bytes = min(path.request_bytes, _QUICK_BYTES)
    findings: list[Finding] = []
    with suppress(StoreError):
        examine(bench, findings.append, path.quick_facts())
    faults = [f"{found.saw.rstrip('.')}. Fix: {found.mend}" for found in findings if found.mend]
    if not faults:
        return ()
    message = (
        f"sites may be unable to take part: {'. Also, '.join(faults)}. Then run gradsharding "
        "doctor on the series"
    )
    return (ModelWarning(WarningCode.GATEWAY_MISCONFIGURED, message),)


def _site_path(series: SeriesSpec, output: Bucket) -> SitePath:
    path = SitePath(series.round(series.first_round, None).store.public_endpoint)
    with suppress(StoreError):  # the other checks report what is wrong with the store
        path.request_bytes = _largest_request(series, output)
    return path


def _largest_request(series: SeriesSpec, output: Bucket) -> int | None:
    """Estimate an invited site's largest request from the initial model, if that is stored."""
    model = None if series.initial_model is None else output.stat(series.initial_model)
    if model is None:
        return None
    needs = describe_site(series, series.round(series.first_round, None), output, model.size)
    size = model.size if needs is None else needs["upload"]
    layout = upload_layout(model.size, series.max_request_bytes)
    if layout is None or layout.prefers_one_put:
        return size
    wanted_bytes = max(part_size(size), math.ceil(size / layout.parts))
    return min(size, wanted_bytes, layout.part_bytes)
