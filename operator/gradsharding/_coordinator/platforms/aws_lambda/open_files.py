"""Make room for one connection per running function."""

from contextlib import suppress

WANTED = 10_240
"""The most that macOS grants, and ten times Lambda's default concurrency."""


def raise_open_file_limit() -> None:
    """Raise the soft limit as far as the hard one allows.

    It is often 256 or 1,024, and the shards beyond it would fail to connect until others have ended.
    """
    import resource  # Windows lacks it, and can still deploy a function

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = WANTED if hard == resource.RLIM_INFINITY else min(WANTED, hard)
    if soft != resource.RLIM_INFINITY and soft < allowed:
        with suppress(OSError, ValueError):  # a sandbox may forbid it, and narrow rounds still work
            resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
