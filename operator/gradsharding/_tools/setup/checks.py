"""Check whether a store supports the S3 behavior that rounds and clients depend on."""

from collections.abc import Callable
from dataclasses import dataclass

from gradsharding._coordinator.series.pointer.writer import PointerWriter
from gradsharding._shared.store import Bucket
from gradsharding._shared.store.checks import (
    FACTS,
    Bench,
    Broken,
    Fact,
    Finding,
    Result,
    Untried,
    examine,
)
from gradsharding._shared.store.checks.bench import LIFETIME
from gradsharding._shared.store.checks.methods import METHODS
from gradsharding._shared.store.credentials import resolve_region
from gradsharding._tools.session.arguments import UsageError, check_callback, check_text
from gradsharding._tools.session.connections import CheckTarget
from gradsharding._tools.session.resources import Resource, read_resource
from gradsharding._tools.session.round_choice import any_round
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.setup.gateway import site_checks
from gradsharding.api import validation
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ResourceError


@dataclass(frozen=True, slots=True)
class CheckResult:
    """The outcome of one compatibility check.

    Attributes:
        name: The check's name, such as `conditional-write`.
        passed: Whether the store behaved as expected, or None if the check was skipped.
        required: Whether rounds cannot run without this behavior.
        description: The expected behavior.
        detail: The observed behavior, or why the check was skipped.
        fix: The suggested fix for a failure; empty if `detail` includes it.
    """

    name: str
    passed: bool | None
    required: bool
    description: str
    detail: str
    fix: str


@dataclass(frozen=True, slots=True)
class StoreReport:
    """The outcome of all compatibility checks.

    Attributes:
        succeeded: Whether rounds can run on the store, meaning that no required check failed.
        endpoint: The store's URL.
        bucket: The bucket in which the checks ran.
        checks: The results, in the order in which the checks ran.
    """

    succeeded: bool
    endpoint: str
    bucket: str
    checks: tuple[CheckResult, ...]

    @property
    def failures(self) -> tuple[CheckResult, ...]:
        """The checks that failed, whether required or not."""
        return tuple(check for check in self.checks if check.passed is False)


def check_store(
    target: Resource,
    *,
    bucket: str | None = None,
    endpoint: str | None = None,
    region: str | None = None,
    addressing_style: str | None = None,
    profile: str | None = None,
    progress: Callable[[CheckResult], object] | None = None,
) -> StoreReport:
    """Check an S3 store for compatibility, as `gradsharding doctor` does.

    The checks write objects to a temporary folder and delete them afterwards.

    Args:
        target: A store's `http(s)://` URL, or a round or series as a path or mapping. With a
            resource, access to its updates and pointer is checked as well. With a series, so is
            the address that its sites use.
        bucket: The bucket to use. Required with a URL, and not allowed with a resource.
        endpoint: Overrides the store's URL in a resource.
        region: Overrides the region of the resource or of the AWS configuration.
        addressing_style: `Path` or `VirtualHost`.
        profile: The AWS profile to use. Defaults to the standard credential lookup.
        progress: Called with each `CheckResult` as soon as it is known.

    Returns:
        The results. A failed check is reported here and does not raise.

    Raises:
        ResourceError: The resource is unreadable or invalid.
        StoreError: The bucket cannot be listed, so no check can run.
        UsageError: An argument is invalid.
    """
    check_callback("progress", progress)
    checked, findings = execute_checks(
        target,
        Runtime(profile, endpoint, region, addressing_style),
        bucket,
        lambda finding: None if progress is None else progress(_check_result(finding)),
    )
    return StoreReport(
        succeeded=not any(finding.prevents for finding in findings),
        endpoint=checked.origin,
        bucket=checked.name,
        checks=tuple(map(_check_result, findings)),
    )


def execute_checks(
    target: Resource, runtime: Runtime, bucket: str | None, on_finding: Callable[[Finding], object]
) -> tuple[Bucket, list[Finding]]:
    """Run the checks for the SDK or the CLI, and return the bucket that they ran in."""
    bucket_argument = runtime.argument("bucket")
    checks = FACTS
    resource = None
    check_text(bucket_argument, bucket)
    if isinstance(target, str) and target.startswith(("http://", "https://")):
        if bucket is None:
            raise UsageError(f"An endpoint requires {bucket_argument}: name a writable bucket.")
        if runtime.endpoint is not None:
            raise UsageError(
                f"The target is already an endpoint: omit {runtime.argument('endpoint')}."
            )
        check_text("The endpoint", target, validation.ENDPOINT)
        region = runtime.region or resolve_region(runtime.profile)
        location = CheckTarget(
            target, region, bucket, "gradsharding-doctor/", runtime.addressing_style
        )
    elif bucket is not None:
        raise UsageError(
            f"{bucket_argument} applies only to an endpoint: a resource names its own buckets."
        )
    else:
        resource = read_resource(target)
        spec, resource_checks = _resource_checks(resource, runtime)
        checks = (*resource_checks, *FACTS)
        location = CheckTarget.of_round(spec, runtime)
    bench = runtime.open_bench(location, runtime.profile)
    [methods] = examine(bench, facts=[METHODS])
    if methods.prevents:  # no other check could delete its objects
        on_finding(methods)
        return bench.bucket, [methods]
    if isinstance(resource, SeriesSpec):
        checks += site_checks(resource, bench.bucket)
    return bench.bucket, examine(bench, on_finding, checks)


def _check_result(finding: Finding) -> CheckResult:
    fact = finding.fact
    passed = None if finding.result is Result.UNTRIED else finding.result is Result.HOLDS
    return CheckResult(fact.name, passed, not fact.without, fact.holds, finding.saw, finding.mend)


def _resource_checks(
    resource: RoundSpec | SeriesSpec, runtime: Runtime
) -> tuple[RoundSpec, list[Fact]]:
    """Return the resource's first round, and the checks of its updates and pointer."""
    spec = any_round(resource)
    updates, output = runtime.buckets(spec)
    checks = [_updates_check(spec, updates)]
    if isinstance(resource, SeriesSpec) and resource.pointer is not None:
        checks.append(_pointer_check(resource, resource.pointer.bucket, output, updates))
    return spec, checks


def _updates_check(spec: RoundSpec, bucket: Bucket) -> Fact:
    def check(bench: Bench) -> None:
        update = next(iter(bucket.list(spec.updates.prefix)), None)
        if update is None:
            raise Untried(f"nothing is under {bucket.name}/{spec.updates.prefix} yet")
        if update.size:
            bucket.read(update.key, 0, 1, update.etag)
        url = bucket.presign_get(update.key, None, LIFETIME)
        status = bench.request("GET", url, headers={"Range": "bytes=0-0"}).status
        if status not in (200, 206, 416):
            raise Broken(f"a presigned GET of {update.key!r:.80} returned HTTP {status}")

    return Fact(
        "updates",
        "Updates can be listed and read, with credentials and with presigned URLs.",
        "grant these credentials ListBucket and GetObject on the updates prefix",
        check,
    )


def _pointer_check(series: SeriesSpec, name: str, output: Bucket, updates: Bucket) -> Fact:
    bucket = next((candidate for candidate in (output, updates) if candidate.name == name), None)

    def check(_bench: Bench) -> None:
        if bucket is None:
            raise Untried(f"the pointer's bucket {name!r} holds neither updates nor outputs")
        try:
            PointerWriter(series, bucket).read()
        except ResourceError as error:
            raise Broken(str(error)) from None

    return Fact(
        "pointer",
        "The pointer is readable and does not belong to another series.",
        "set spec.pointer.key to an unused key",
        check,
    )
