"""Read each member's values in a round, for a report."""

from collections.abc import Mapping
from statistics import mean

from gradsharding._shared.documents.site_values import SECONDS, SITES_SUFFIX, parse_site_values
from gradsharding._shared.store import Bucket
from gradsharding._tools.reports.evaluations import SiteMetric, mode_of, site_metric
from gradsharding.api.series import MIN, SeriesSpec

MAX_UPDATES = 100_000
"""A report reads the values of about this many of the newest updates, which bounds its memory."""


def read_site_values(
    series: SeriesSpec, output: Bucket, number: int, etag: str | None, means: Mapping[str, float]
) -> dict[str, SiteMetric]:
    """Return the values behind the model with this ETag, if any. Raises StoreError, DocumentError."""
    body = output.get(series.output_key(number) + SITES_SUFFIX)
    stored = {} if body is None else parse_site_values(body, etag)
    return {
        name: site_metric(
            values,
            means[name] if name in means else mean(values.values()),
            MIN if name == SECONDS else mode_of(series, name),
        )
        for name, values in sorted(stored.items())
        if values
    }
