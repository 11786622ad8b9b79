"""Raise the process's limit on open files, which also counts its connections."""

from contextlib import suppress

_WANTED = 10_240
"""The most that macOS grants, and ten times Lambda's default concurrency."""


def raise_open_file_limit() -> None:
    """Raise the soft limit, which is often 256 or 1,024, as far as the hard limit allows."""
    import resource  # Windows lacks it, and can still deploy a function

    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    allowed = _WANTED if hard == resource.RLIM_INFINITY else min(_WANTED, hard)
    if soft != resource.RLIM_INFINITY and soft < allowed:
        with suppress(OSError, ValueError):  # a sandbox may forbid it, and small rounds still work
            resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
