"""Inject a test's bucket and platform into commands."""

from gradsharding._coordinator.planning.sizing.tuning import DEFAULT
from gradsharding._coordinator.rounds.state.timing import DEFAULT_TIMING
from gradsharding._tools.session import connections


def wiring_of(bucket, local_platform, tuning=DEFAULT, timing=DEFAULT_TIMING):
    """Return Wiring fields that use ``bucket``, and ``local_platform()`` for local rounds."""

    def open_platform(label, *arguments):
        return (
            local_platform() if label == "local" else connections.open_platform(label, *arguments)
        )

    return {
        "open_buckets": lambda *_: (bucket, bucket),
        "open_platform": open_platform,
        "tuning": tuning,
        "timing": timing,
    }
