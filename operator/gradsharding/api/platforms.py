"""Declare the values of ``spec.function.platform`` and the limits of each platform.

The parser and the planner read these declarations, so this module imports no platform code or cloud
SDK. ``platforms/registry.py`` maps the same names to platform factories.
"""

from dataclasses import dataclass

from gradsharding.api.fields import not_among
from gradsharding.api.sections import DEFAULT_CONCURRENCY
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Group, Reason


@dataclass(frozen=True, slots=True)
class Capabilities:
    """Resource limits and invocation constraints of a platform.

    Attributes:
        memory_mib: Allowed memory per function, in MiB.
        timeout_seconds: Allowed timeout per invocation.
        startup_seconds: Longest expected cold start. Presigned URLs are valid this much longer.
        task_bytes: Maximum size of an invocation payload, in the platform's encoding.
        outside: Whether functions run outside the cluster and use the store's public endpoint.
        mib_per_processor: Memory at which a function gets one full CPU; less memory gets a
            proportional share. None if CPU does not depend on memory.
        requests_cost: Whether store requests are billed, which favors a few large parts over many
            concurrent reads.
        task_expansion: Bytes of payload per byte of a compressed task.
        concurrency_on_s3: The default ``maxConcurrency`` if the functions use AWS S3.
    """

    memory_mib: range
    timeout_seconds: range
    startup_seconds: float
    task_bytes: int
    outside: bool = False
    mib_per_processor: int | None = None
    requests_cost: bool = False
    task_expansion: float = 1.0
    concurrency_on_s3: int = DEFAULT_CONCURRENCY

    def share(self, memory_mib: float) -> float:
        """Estimate the CPU available to one thread of a function.

        Args:
            memory_mib: The function's memory, in MiB.

        Returns:
            A fraction of one CPU, at most 1.
        """
        return (
            1.0 if self.mib_per_processor is None else min(1.0, memory_mib / self.mib_per_processor)
        )


@dataclass(frozen=True, slots=True)
class Declaration:
    """The name and limits of a platform.

    Attributes:
        name: The value of ``spec.function.platform``.
        capabilities: The platform's limits.
        own_field: A field under ``spec.function``, such as ``lambda.functionName``, that is
            required on this platform and forbidden on others. ``api/spec.py`` parses its section.
        in_resources: Whether ``spec.function.platform`` accepts the platform.
        on_command_line: Whether ``gradsharding run --platform`` accepts the platform.
        unusable_reasons: The group of failures which mean that the platform can run no round,
            whatever its updates. A round of a series waits for a fix instead of failing.
    """

    name: str
    capabilities: Capabilities
    own_field: str | None = None
    in_resources: bool = True
    on_command_line: bool = False
    unusable_reasons: Group | None = None

    @property
    def label(self) -> str:
        """The lowercase name, used on the command line, in manifests and in metrics."""
        return self.name.lower()

    @property
    def section(self) -> str | None:
        """The platform-specific section of ``spec.function``, if any."""
        return self.own_field.partition(".")[0] if self.own_field else None


LOCAL = Declaration(
    name="Local",
    capabilities=Capabilities(
        range(96, 10_240 + 1), range(10, 900 + 1), startup_seconds=15.0, task_bytes=16 << 20
    ),
    in_resources=False,
    on_command_line=True,
)

KNATIVE = Declaration(
    name="Knative",
    capabilities=Capabilities(
        range(96, 10_240 + 1), range(10, 900 + 1), startup_seconds=120.0, task_bytes=5 << 20
    ),
    unusable_reasons=Group.KNATIVE,
)

LAMBDA = Declaration(
    name="Lambda",
    # The request payload is limited to 6 MB:
    # https://docs.aws.amazon.com/lambda/latest/dg/gettingstarted-limits.html
    capabilities=Capabilities(
        range(128, 10_240 + 1),
        range(1, 900 + 1),
        startup_seconds=30.0,
        task_bytes=5 << 20,
        outside=True,
        # "At 1,769 MB, a function has the equivalent of one vCPU":
        # https://docs.aws.amazon.com/lambda/latest/dg/configuration-memory.html
        mib_per_processor=1769,
        requests_cost=True,
        task_expansion=4 / 3,  # base64
        concurrency_on_s3=128,
    ),
    own_field="lambda.functionName",
    on_command_line=True,
    unusable_reasons=Group.LAMBDA,
)

PLATFORMS: dict[str, Declaration] = {
    declared.name: declared for declared in (LOCAL, KNATIVE, LAMBDA)
}
"""All platforms by name."""

DEFAULT = KNATIVE.name
"""The platform of a round that does not specify one."""

DEFAULT_PLATFORM = PLATFORMS[DEFAULT].capabilities
"""The capabilities of the default platform."""

FIELD = "spec.function.platform"


def in_resources() -> tuple[str, ...]:
    """Return the allowed values of ``spec.function.platform``."""
    return tuple(name for name, declared in PLATFORMS.items() if declared.in_resources)


def on_command_line() -> tuple[Declaration, ...]:
    """Return the platforms that ``gradsharding run`` supports."""
    return tuple(declared for declared in PLATFORMS.values() if declared.on_command_line)


def max_memory_mib() -> int:
    """Return the most memory that any platform gives a function."""
    return max(declared.capabilities.memory_mib[-1] for declared in PLATFORMS.values())


def max_timeout_seconds() -> int:
    """Return the longest timeout that any platform allows."""
    return max(declared.capabilities.timeout_seconds[-1] for declared in PLATFORMS.values())


def declared(name: str) -> Declaration:
    """Look up a platform by name. Raises RoundFailed (InvalidSpec) if it is unknown."""
    if name not in PLATFORMS:
        raise RoundFailed(Reason.INVALID_SPEC, not_among(FIELD, name, in_resources()))
    return PLATFORMS[name]
