"""Choose the pause between polls of the store, which cannot notify anyone of a change."""

QUICKEST_SECONDS = 0.02
"""The shortest pause. It is about the latency of a request to AWS S3."""

RATIO = 10
"""A pause is at most the distance from an event divided by this. Backing off from the shortest
pause to 2 s therefore takes 56 polls and 20 s, however long the wait lasts."""

_PREDICTION_RATIO = 200
"""A prediction is no more precise than its length divided by this."""


def quick_pause(since_event: float, waited: float, expected: float | None) -> float:
    """Return a pause that is short just after an event, and around the expected end of the wait.

    All values are seconds. The caller sets the lower and upper bounds.
    """
    pause = since_event / RATIO
    if expected is None:
        return pause
    return min(pause, max(abs(expected - waited) / RATIO, expected / _PREDICTION_RATIO))
