"""Verify the output of a finished round against an independent implementation."""

from __future__ import annotations

import os
import time
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from gradsharding._coordinator.rounds.results import committed_manifest
from gradsharding._shared.text import format_count
from gradsharding._tools.session.arguments import (
    VARIABLE,
    UsageError,
    check_callback,
    check_text,
    secret_for,
)
from gradsharding._tools.session.resources import Resource, read_resource
from gradsharding._tools.session.round_choice import (
    any_round,
    checked_resource,
    explain_pruning,
    newest_committed,
)
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.fields import describe_value
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason

if TYPE_CHECKING:
    from collections.abc import Callable

    from gradsharding._shared.store import Bucket
    from gradsharding._tools.custom_methods.method_file import Reference
    from gradsharding._tools.verification.sampling import Sample
    from gradsharding._tools.verification.verify import FirstDifference, Verified
    from gradsharding.api.spec import RoundSpec


@dataclass(frozen=True, slots=True)
class VerifyResult:
    """The comparison of an output with the reference.

    Attributes:
        succeeded: Whether the output, or else its sample, is bit-identical to the reference.
        message: The outcome in words.
        bucket: The output's bucket.
        key: The output's key.
        etag: The output's ETag.
        size: The output's size in bytes.
        participants: The number of aggregated updates.
        bytes_read: Bytes read from the store.
        seconds: The duration of the verification.
        difference: The first element that differs (`tensor`, `position`, `output` and
            `reference`), or None.
        round: The round's number in its series, or None for a single round.
        sample: What a sample has checked (`requested_percent`, `checked_percent`, `checked_bytes`,
            `total_bytes` and `trusted`), or None if no sample was requested.
    """

    succeeded: bool
    message: str
    bucket: str
    key: str
    etag: str
    size: int
    participants: int
    bytes_read: int
    seconds: float
    difference: FirstDifference | None
    round: int | None = None
    sample: Sample | None = None

    def to_dict(self) -> dict[str, Any]:
        """Return the object that `gradsharding verify --json` prints."""
        return {
            "succeeded": self.succeeded,
            "reason": Reason.EQUAL if self.succeeded else Reason.DIFFERENT,
            "message": self.message,
            "output": {
                "bucket": self.bucket,
                "key": self.key,
                "bytes": self.size,
                "etag": self.etag,
            },
            "participants": self.participants,
            "bytes_read": self.bytes_read,
            "seconds": round(self.seconds, 3),
            "difference": self.difference._asdict() if self.difference else None,
            **({} if self.round is None else {"round": self.round}),
            **({} if self.sample is None else {"sample": self.sample.to_dict()}),
        }


def verify_round(
    resource: Resource,
    *,
    output_key: str | None = None,
    endpoint: str | None = None,
    profile: str | None = None,
    noise_secret: str | None = None,
    progress: Callable[[int, int], object] | None = None,
    round_number: int | None = None,
    method: Reference | None = None,
    sample: float | None = None,
) -> VerifyResult:
    """Recompute a round's output with NumPy and compare it bit for bit.

    Every update in the manifest is read again, block by block, so memory use stays small. A round
    with secure aggregation is recomputed from its masked updates and its published objects.

    Args:
        resource: The path of an AggregationRound or AggregationSeries file, or the same document
            as a mapping.
        output_key: Overrides `spec.output.key`.
        endpoint: Overrides the store's URL.
        profile: The AWS profile to use. Defaults to the standard credential lookup.
        noise_secret: The secret that the round's noise was derived from. Defaults to the
            environment variable `GRADSHARDING_NOISE_SECRET`.
        progress: Callback receiving (bytes_done, total_bytes).
        round_number: The round of a series. Defaults to the last successful one.
        method: The path of a custom method's file, which runs in this process if it has the digest
            in the manifest.
        sample: Recompute only this percentage of the model, in random parts that differ between
            calls. Below 100, the norms of a clipped round and the selection of a method such as
            Krum are taken from the manifest. Defaults to checking everything.

    Returns:
        The comparison. A difference is reported here and does not raise.

    Raises:
        RoundFailed: The manifest, the output or an update is missing, changed or unreadable.
            The reason is `Pruned` if the retention of a series deleted what is needed.
        ResourceError: The resource is unreadable or invalid, or the noise secret or the custom
            method's file is missing or wrong. Or `sample` is below 100, but the round added noise
            or its method takes `gram`.
        StoreError: The store is unreachable or denies access.
        UsageError: An argument is invalid.
    """
    from gradsharding._tools.verification.verify import verify  # imports NumPy

    check_callback("progress", progress)
    check_sample("sample", sample)
    runtime = Runtime(profile, endpoint, method=method)
    checked = checked_resource(read_resource(resource), runtime, round_number, output_key)
    watching = nullcontext(progress or (lambda _done, _total: None))
    return execute_verify(checked, runtime, verify, watching, noise_secret, round_number, sample)


def check_sample(name: str, value: object) -> None:
    """Raise UsageError unless the value is None or a percentage that checks something."""
    if value is None:
        return
    if isinstance(value, bool) or not isinstance(value, int | float) or not 0 < value <= 100:
        raise UsageError(
            f"{name} must be a percentage above 0 and at most 100, not {describe_value(value)}."
        )


def execute_verify(
    resource: RoundSpec | SeriesSpec,
    runtime: Runtime,
    verify: Callable[..., Verified],
    watching: AbstractContextManager[Callable[[int, int], object]],
    noise_secret: str | None = None,
    number: int | None = None,
    sample: float | None = None,
) -> VerifyResult:
    """Verify a round for the SDK or the CLI."""
    started = time.monotonic()
    spec = any_round(resource)
    updates, output = runtime.buckets(spec)
    with runtime.cluster_hint(spec):
        if isinstance(resource, SeriesSpec):
            number = _default_round(resource, output) if number is None else number
            # Only the key is needed: the method and its parameters come from the manifest.
            spec = resource.round(number, None)
            secret = _series_secret(spec, output, noise_secret)
        else:
            secret = secret_for(spec, noise_secret)
        bucket = spec.output.bucket
        key = spec.output.key
        with explain_pruning(output, key), watching as watch:
            verified = verify(
                updates,
                output,
                key,
                watch,
                noise_secret=secret,
                method_file=runtime.method,
                argument=runtime.argument("method"),
                sample=sample,
            )
    return VerifyResult(
        succeeded=verified.difference is None,
        message=f"{bucket}/{key} {_outcome(verified)}",
        bucket=bucket,
        key=key,
        etag=verified.output.etag,
        size=verified.output.size,
        participants=verified.participants,
        bytes_read=verified.bytes_read,
        seconds=time.monotonic() - started,
        difference=verified.difference,
        round=number,
        sample=verified.sample,
    )


def _outcome(verified: Verified) -> str:
    """Describe the result, and claim no more than was checked."""
    difference = verified.difference
    sample = verified.sample
    if difference is not None:
        # An earlier difference may lie outside the sample.
        is_sampled = sample is not None and sample.requested_percent < 100
        verb = "differs" if is_sampled else "differs first"
        return (
            f"{verb} in tensor {difference.tensor!r} at {list(difference.position)}: "
            f"the output has {difference.output}, the reference {difference.reference}"
        )
    count = verified.participants
    reference = f"the reference for {format_count(count, 'update')}"
    if sample is None or sample.is_complete:
        return f"is bit-identical to {reference}"
    share = sample.checked_percent or "under 0.01"
    clauses = [f"matches {reference} in a random sample of {share}% of its bytes"]
    if sample.checked_bytes < sample.total_bytes:
        clauses.append("the rest was not checked")
    clauses += [f"the manifest was trusted for the updates' {what}" for what in sample.trusted]
    return "; ".join(clauses)


def _default_round(series: SeriesSpec, output: Bucket) -> int:
    newest = newest_committed(series, output)
    if newest is None:
        raise RoundFailed(
            Reason.NO_MANIFEST,
            f"no round of series {series.name} has a manifest in {output.name}: only a completed "
            "round can be verified",
        )
    return newest


def _series_secret(spec: RoundSpec, output: Bucket, given: str | None) -> bytes | None:
    """Find the secret if the round added noise, even if the series has changed since."""
    check_text("noise_secret", given)
    manifest = committed_manifest(output, spec.output.key)
    if manifest is None or manifest.noise_multiplier is None:
        return None
    if spec.aggregation.noise is not None:
        return secret_for(spec, given)
    return (os.environ.get(VARIABLE, "") if given is None else given).strip().encode() or None
