"""The dependencies of commands, which tests may replace.

The default implementations are imported when a command runs, to keep ``--help`` fast.
"""

from __future__ import annotations

import warnings
from contextlib import contextmanager
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from gradsharding._coordinator.planning.sizing.tuning import DEFAULT, Tuning
from gradsharding._coordinator.rounds.state.timing import DEFAULT_TIMING, Timing
from gradsharding.cli.exits import usage_errors
from gradsharding.cli.ui.terminal import print_error
from gradsharding.errors import ModelWarning

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping
    from pathlib import Path

    from gradsharding._coordinator.platforms.aws_lambda.package import Package, Target
    from gradsharding._tools.session.runtime import OpenBench, OpenBuckets, OpenPlatform, Runtime
    from gradsharding._tools.verification.verify import Verified

    Verify = Callable[..., Verified]
    Build = Callable[[Path, Target, Mapping[str, bytes]], Package]


def _verify(*arguments: Any, **options: Any) -> Verified:
    from gradsharding._tools.verification.verify import verify

    return verify(*arguments, **options)


def _build(directory: Path, target: Target, methods: Mapping[str, bytes]) -> Package:
    from gradsharding._coordinator.platforms.aws_lambda.package import build

    return build(directory, target, methods)


@contextmanager
def _printing_resource_warnings() -> Iterator[None]:
    """Print the warnings about a resource file like a command's own, without Python's location."""
    show_other = warnings.showwarning

    def show(message: Warning | str, *arguments: Any, **options: Any) -> None:
        if isinstance(message, ModelWarning):
            print_error("warning", f"{message.code}: {message.message}")
        else:
            show_other(message, *arguments, **options)

    with warnings.catch_warnings():
        warnings.filterwarnings("always", category=ModelWarning, module=r"gradsharding\._tools")
        warnings.showwarning = show
        yield


@dataclass(frozen=True, slots=True)
class Wiring:
    """The factories and settings for one run of a command. None selects the SDK's factory."""

    open_buckets: OpenBuckets | None = None
    """Opens a round's updates and output buckets, given ``--profile`` and ``--endpoint``."""

    open_platform: OpenPlatform | None = None
    """Builds the platform that ``--platform`` names."""

    open_bench: OpenBench | None = None
    """Opens the clients for the checks of ``doctor``."""

    verify: Verify = _verify
    """Compares an output with the reference."""

    build: Build = _build
    """Builds the deployment package of a Lambda function."""

    tuning: Tuning = DEFAULT
    """Limits for partitioning rounds."""

    timing: Timing = DEFAULT_TIMING
    """Polling intervals of rounds."""

    @contextmanager
    def runtime(
        self,
        profile: str | None,
        endpoint: str | None,
        region: str | None = None,
        style: str | None = None,
        method: str | None = None,
    ) -> Iterator[Runtime]:
        """Yield the SDK runtime for a command, and report its UsageErrors as bad parameters."""
        from gradsharding._tools.session import connections
        from gradsharding._tools.session.runtime import Runtime

        with usage_errors(), _printing_resource_warnings():
            yield Runtime(
                profile,
                endpoint,
                region,
                style,
                is_cli=True,
                open_buckets=self.open_buckets or connections.open_buckets,
                open_platform=self.open_platform or connections.open_platform,
                open_bench=self.open_bench or connections.open_bench,
                tuning=self.tuning,
                timing=self.timing,
                method=method,
            )
