"""The settings and dependencies that one SDK call or command runs with."""

from __future__ import annotations

import re
from contextlib import contextmanager
from dataclasses import dataclass, fields
from typing import TYPE_CHECKING
from urllib.parse import urlsplit

from gradsharding._coordinator.planning.sizing.tuning import DEFAULT, Tuning
from gradsharding._coordinator.rounds.state.timing import DEFAULT_TIMING, Timing
from gradsharding._shared.store.wire.error_mapping import UNTRUSTED
from gradsharding._shared.store.wire.tls import OutOfDate
from gradsharding._tools.session import connections
from gradsharding._tools.session.arguments import UsageError, check_text
from gradsharding._tools.session.store_options import StoreOptions
from gradsharding.api import validation
from gradsharding.api.fields import not_among
from gradsharding.api.platforms import on_command_line
from gradsharding.errors import ResourceError, StoreUnreachable

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

    from gradsharding._coordinator.platforms.base import Platform
    from gradsharding._shared.store import Bucket
    from gradsharding._shared.store.checks import Bench
    from gradsharding._tools.custom_methods.method_file import Reference
    from gradsharding.api.spec import RoundSpec

    OpenBuckets = Callable[[RoundSpec, str | None, str | None], tuple[Bucket, Bucket]]
    OpenPlatform = Callable[..., Platform]
    OpenBench = Callable[[connections.CheckTarget, str | None], Bench]


@dataclass(frozen=True, slots=True)
class Runtime(StoreOptions):
    """Connection settings, and the factories that the command line and tests may replace."""

    is_cli: bool = False
    """Whether messages name arguments as flags."""
    open_buckets: OpenBuckets = connections.open_buckets
    open_platform: OpenPlatform = connections.open_platform
    open_bench: OpenBench = connections.open_bench
    tuning: Tuning = DEFAULT
    timing: Timing = DEFAULT_TIMING
    method: Reference | None = None
    """The file of a custom method, as the user passed it."""
    awaits_store: bool = True
    """Whether a series outlasts any trouble of its store. Nobody would repair that of a trial."""

    def __post_init__(self) -> None:
        for option in fields(StoreOptions):
            check_text(self.argument(option.name), getattr(self, option.name))

    def argument(self, name: str) -> str:
        """Spell an argument as the user typed it: ``output_key`` or ``--output-key``."""
        return f"--{name.replace('_', '-')}" if self.is_cli else name

    def buckets(self, spec: RoundSpec) -> tuple[Bucket, Bucket]:
        """Open the updates bucket and the output bucket. Raises UsageError and StoreRefused."""
        check_text(self.argument("endpoint"), self.endpoint, validation.ENDPOINT)
        return self.open_buckets(spec, self.profile, self.endpoint)

    def check_platform(self, label: str) -> None:
        """Raise UsageError unless this process can invoke the platform by itself."""
        labels = [declared.label for declared in on_command_line()]
        if label not in labels:
            raise UsageError(not_among(self.argument("platform"), label, labels))

    def with_output_key(self, spec: RoundSpec, key: str | None) -> RoundSpec:
        """Override the output key, if one is given. Raises ResourceError."""
        if key is None:
            return spec
        try:
            return spec.with_output_key(key)
        except ResourceError as error:
            raise ResourceError(f"{self.argument('output_key')}: {error}") from None

    @contextmanager
    def cluster_hint(self, spec: RoundSpec) -> Iterator[None]:
        """Suggest a port-forward if an unreachable endpoint is a Kubernetes Service name."""
        try:
            yield
        except StoreUnreachable as error:
            host = urlsplit(self.endpoint or spec.store.endpoint or "").hostname or ""
            has_shown_certificate = isinstance(error, OutOfDate) or error.code.startswith(UNTRUSTED)
            if has_shown_certificate or not re.search(r"\.svc($|\.)", host):
                raise
            raise StoreUnreachable(
                f"{error} {host} resolves only inside a Kubernetes cluster. Run kubectl "
                f"port-forward and pass {self.argument('endpoint')} http://127.0.0.1:PORT."
            ) from None
