"""Check that the keys of a runner shield the members of its series from each other."""

from collections.abc import Callable

from gradsharding._shared.store import Bucket
from gradsharding._shared.store.checks.shielding import Shielding, check_shielding
from gradsharding.api.series import SeriesSpec

CheckSeries = Callable[[SeriesSpec, Bucket], Shielding]
"""Checks a series' output bucket. Raises StoreError."""


def check_folder(series: SeriesSpec) -> str:
    """Return the folder for the test objects."""
    return f"{series.output_key(series.first_round)}.doctor/"


def check_series(series: SeriesSpec, output: Bucket) -> Shielding:
    """Run the checks of ``invite`` with the bucket's keys. Raises StoreError."""
    store = series.round(series.first_round, None).store
    return check_shielding(output, check_folder(series), store.public_endpoint)


def takeover_refusal(series: SeriesSpec, shielding: Shielding) -> str:
    """Explain why a runner does not sign with its keys, and what to do."""
    message = (
        "the runner's keys are not those that signed the members' URLs, and with them "
        f"{shielding.problem}. "
    )
    if series.round(series.first_round, None).store.public_endpoint is not None:
        message += (
            "A proxy at store.publicEndpoint counts only if the runner can reach it: in a cluster, "
            "add it to allowedEndpoints. "
        )
    return message + (
        "To accept the risk, run gradsharding invite SERIES.yaml --all --insecure, or annotate the "
        "series with gradsharding.dev/insecure=true in a cluster"
    )
