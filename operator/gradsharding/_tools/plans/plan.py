"""Plan a round without running it."""

import copy
from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, replace
from typing import Any

from gradsharding._coordinator.members.upload_layout import UploadLayout, upload_layout
from gradsharding._coordinator.planning.estimates.traffic import ClientBytes
from gradsharding._coordinator.platforms.aws_lambda.prices import egress_usd
from gradsharding._coordinator.rounds.state.warnings import warnings_in
from gradsharding._coordinator.series.history import round_spec
from gradsharding._shared.store import Bucket
from gradsharding._tools.plans.plan_document import EstimateRow, PlanDocument, StorageSection
from gradsharding._tools.plans.preview import preview
from gradsharding._tools.plans.site_needs import UnplannedRound, describe_site
from gradsharding._tools.plans.storage import RoundBytes, series_storage, stored_sizes
from gradsharding._tools.plans.waiting_cost import waiting_cost
from gradsharding._tools.session.arguments import UsageError, require_posix
from gradsharding._tools.session.resources import Resource, read_resource
from gradsharding._tools.session.round_choice import (
    any_round,
    checked_resource,
    current_round,
    explain_pruning,
    newest_committed,
)
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ModelWarning, RoundFailed
from gradsharding.errors.reason import Reason


@dataclass(frozen=True, slots=True)
class CostEstimate:
    """The estimated duration and cost of a round on AWS Lambda.

    Attributes:
        memory_mib: Memory per function.
        shards: The number of shards.
        seconds: The time from the last update to the result. In a series, it includes the requests
            that open the next round and fetch its model.
        usd: The cost of functions and store requests, including those of clients.
        usd_egress: The additional cost of the participants' downloads if they are outside AWS.
    """

    memory_mib: int
    shards: int
    seconds: float
    usd: float
    usd_egress: float = 0.0


@dataclass(frozen=True, slots=True)
class PlanResult:
    """The plan of a round for the updates that exist now.

    The sizes are None if the method needs more updates before it can be planned. A secure round
    without updates is sized for all members.

    Attributes:
        has_quorum: Whether at least `minCount` updates are valid.
        message: The state of the round in words.
        participants: The weight of each update that would be aggregated, by key.
        rejected: The reason for each update that failed validation, by key.
        shards: The number of shards.
        bytes_to_read: Bytes that the reducers would read in total.
        predicted_peak_bytes: The predicted peak memory of one reducer.
        output_bytes: The size of the output.
        estimate: The estimate for the round as specified; None if its platform has no prices.
        comparison: Estimates for other function sizes, if `compare` was true.
        warnings: The warnings that the round would report, each with a `code` and a `message`.
        round: The round's number in its series, or None for a single round.
        bytes_per_client: The bytes that each client uploads and downloads.
        absent: The names of the members without any update. Empty without `spec.members`.
    """

    has_quorum: bool
    message: str
    participants: Mapping[str, int]
    rejected: Mapping[str, str]
    shards: int | None
    bytes_to_read: int | None
    predicted_peak_bytes: int | None
    output_bytes: int | None
    estimate: CostEstimate | None
    comparison: tuple[CostEstimate, ...]
    _document: PlanDocument = field(repr=False)
    warnings: tuple[ModelWarning, ...] = ()
    round: int | None = None
    bytes_per_client: ClientBytes | None = None
    absent: tuple[str, ...] = ()

    def to_dict(self) -> dict[str, Any]:
        """Return the object that `gradsharding plan --json` prints."""
        return copy.deepcopy(dict(self._document))


def plan_round(
    resource: Resource,
    *,
    compare: bool = False,
    output_key: str | None = None,
    endpoint: str | None = None,
    profile: str | None = None,
    round_number: int | None = None,
    estimate: bool = False,
) -> PlanResult:
    """Validate the existing updates and plan the round. Reads headers, and writes nothing.

    Args:
        resource: The path of an AggregationRound or AggregationSeries file, or the same document
            as a mapping.
        compare: Also estimate other memory sizes and shard counts on AWS Lambda.
        output_key: Overrides `spec.output.key`.
        endpoint: Overrides the store's URL.
        profile: The AWS profile to use. Defaults to the standard credential lookup.
        round_number: The round of a series. Defaults to the current round, or to the last
            successful one if the series has finished.
        estimate: Size the round for an update from every member, or for `minCount` updates without
            members. If none has arrived, they are assumed to resemble the round's model.

    Returns:
        The participants, the rejected updates and the predicted resource use.

    Raises:
        RoundFailed: No update is valid yet and none can be estimated, the round does not fit its
            functions, or retention has pruned its inputs.
        ResourceError: The resource is unreadable or invalid.
        StoreError: The store is unreachable or denies access.
        UsageError: An argument is invalid.
    """
    require_posix("plan_round")
    runtime = Runtime(profile, endpoint)
    checked = checked_resource(read_resource(resource), runtime, round_number, output_key)
    return _result(execute_plan(checked, runtime, compare, round_number, estimate=estimate))


def execute_plan(
    resource: RoundSpec | SeriesSpec,
    runtime: Runtime,
    compare: bool,
    number: int | None = None,
    *,
    estimate: bool = False,
) -> PlanDocument:
    """Plan a round for the SDK or the CLI."""
    spec = any_round(resource)
    updates, output = runtime.buckets(spec)
    tuning = runtime.tuning
    with runtime.cluster_hint(spec):
        if isinstance(resource, SeriesSpec):
            number = _default_round(resource, output) if number is None else number
            spec = round_spec(resource, output, number)
            tuning = replace(tuning, site_part_bytes=_site_part_bytes(resource, spec, output))
        try:
            with explain_pruning(output, spec.output.key):
                document = preview(
                    spec,
                    updates,
                    output,
                    compare,
                    tuning,
                    number,
                    runtime.profile,
                    estimate=estimate,
                )
        except RoundFailed as error:
            # Sites choose their disks before the first update exists.
            is_waiting = error.reason == Reason.QUORUM_NOT_MET
            if isinstance(resource, SeriesSpec) and is_waiting:
                site = describe_site(resource, spec, output)
                if site is not None:
                    waiting_hour = _waiting_hour(resource, spec, output)
                    recommended = error.recommended if isinstance(error, UnplannedRound) else None
                    storage = _storage(resource, spec, output, None)
                    raise UnplannedRound(error, site, waiting_hour, recommended, storage) from None
            raise
        if isinstance(resource, SeriesSpec):
            site = describe_site(resource, spec, output, document.get("output", {}).get("bytes"))
            if site is not None:
                document["site"] = site
                if "patch" in site:
                    _price_downloads(document, site["download"])
            if waiting_hour := _waiting_hour(resource, spec, output):
                document["waiting_hour"] = waiting_hour
            if storage := _storage(resource, spec, output, document):
                document["storage"] = storage
    if number is not None:
        document["round"] = number
    return document


def _result(document: PlanDocument) -> PlanResult:
    sizes = document.get("bytes_per_client")
    return PlanResult(
        has_quorum=document["reason"] == Reason.PLANNED,
        message=document["message"],
        participants={row["key"]: row["weight"] for row in document["updates"]["participants"]},
        rejected={row["key"]: row["reason"] for row in document["updates"]["rejected"]},
        shards=document.get("shards", {}).get("total"),
        bytes_to_read=document.get("bytes_to_read"),
        predicted_peak_bytes=document.get("function", {}).get("predicted_peak_bytes"),
        output_bytes=document.get("output", {}).get("bytes"),
        estimate=_estimate(document["estimate"]) if "estimate" in document else None,
        comparison=tuple(map(_estimate, document.get("comparison", {}).get("rows", ()))),
        _document=document,
        warnings=warnings_in(document),
        round=document.get("round"),
        bytes_per_client=ClientBytes(**sizes) if sizes else None,
        absent=tuple(document["updates"].get("absent", ())),
    )


def _storage(
    series: SeriesSpec, spec: RoundSpec, output: Bucket, document: PlanDocument | None
) -> StorageSection | None:
    """Prefer the sizes of real updates, since trainers may save other dtypes than the model's."""
    sizes = stored_sizes(series, spec, output)
    if document and "storage" in document and (document["updates"]["accepted"] or not sizes):
        planned = document["storage"]
        model = sizes.model if sizes else document["output"]["bytes"]
        sizes = RoundBytes(planned["update_bytes"], planned["output_bytes"], model)
    return None if sizes is None else series_storage(series, sizes)


def _price_downloads(document: PlanDocument, download_bytes: int) -> None:
    """Replace the egress in a round's estimates, which assume one patch for each participant."""
    rows = [*document.get("higher_limits", ()), *document.get("comparison", {}).get("rows", ())]
    if "estimate" in document:
        rows.append(document["estimate"])
    sites = document.get("expected_updates", len(document["updates"]["participants"]))
    usd = egress_usd(sites, download_bytes)
    for row in rows:
        row["usd_egress"] = round(usd, 8)


def _waiting_hour(series: SeriesSpec, spec: RoundSpec, output: Bucket) -> dict[str, float] | None:
    if series.secure is not None:  # its phases poll on schedules of their own
        return None
    if series.members is not None:
        rounds = _multipart_rounds(series, spec, output)
        return asdict(waiting_cost(len(series.members), has_members=True, multipart_rounds=rounds))
    sites = spec.updates.max_count or spec.updates.min_count
    return asdict(waiting_cost(sites, has_members=False))


def _multipart_rounds(series: SeriesSpec, spec: RoundSpec, output: Bucket) -> int:
    """Return for how many rounds at once the runner watches a member's multipart upload."""
    layout = _member_upload(series, spec, output)
    if layout is None or not layout.needs_parts:
        return 0
    return 1 + len(series.rounds_in_reach(series.last_round))


def _site_part_bytes(series: SeriesSpec, spec: RoundSpec, output: Bucket) -> int | None:
    """Return the part size that ``maxRequestMiB`` gives invited sites, if it is set."""
    if series.max_request_bytes is None:
        return None
    layout = _member_upload(series, spec, output)
    return None if layout is None else layout.part_bytes


def _member_upload(series: SeriesSpec, spec: RoundSpec, output: Bucket) -> UploadLayout | None:
    """Return the layout of a member's multipart upload, or None if it gets none."""
    model = spec.aggregation.base or spec.updates.model
    info = None if model is None else output.stat(model.key)
    return None if info is None else upload_layout(info.size, series.max_request_bytes)


def _default_round(series: SeriesSpec, output: Bucket) -> int:
    if not series.rounds:
        raise UsageError(
            f"The series {series.name} has no rounds to plan: it only scores its model."
        )
    newest = newest_committed(series, output)
    current = current_round(series, output, newest)
    if current is not None:
        return current
    return series.last_round if newest is None else newest


def _estimate(row: EstimateRow) -> CostEstimate:
    return CostEstimate(
        row["memory_mib"], row["shards"], row["seconds"], row["usd"], row["usd_egress"]
    )
