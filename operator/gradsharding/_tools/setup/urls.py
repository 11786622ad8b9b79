"""Issue presigned URLs for clients that have no store credentials."""

import json
import os
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from contextlib import suppress
from dataclasses import dataclass, field, replace
from datetime import timedelta
from pathlib import Path

from gradsharding._shared.documents.urls import ObjectLocation, UrlSet
from gradsharding._shared.store import Bucket
from gradsharding._shared.store.checks.shielding import Shielding, examine_shielding
from gradsharding._shared.store.credentials import resolve_endpoint
from gradsharding._site.transport.connection.waiting import warn
from gradsharding._site.transport.objects.options import parse_shard_size
from gradsharding._tools.session.arguments import (
    InsecureStore,
    UsageError,
    check_range,
    check_text,
    check_url_file,
    optional_path,
)
from gradsharding._tools.session.connections import CheckTarget, open_buckets, open_client
from gradsharding._tools.session.resources import Resource, read_resource
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.session.store_options import StoreOptions
from gradsharding._tools.setup.issuing import Issuer, UrlRequest, register_clients
from gradsharding.api.fields import describe_value
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import RoundFailed, StoreRefused

_MAX_OBJECT_BYTES = 5 << 40
_MIN_HOURS = 0.01
_MAX_HOURS = 168
_MAX_ROUNDS = 1000
_EARLIER_MODELS = 10
"""Models before the first requested round that stay readable, since rounds may be skipped."""


@dataclass(frozen=True, slots=True)
class IssuedUrls:
    """Presigned URLs by client. The URLs grant access, so `repr` omits them.

    Attributes:
        sets: Each client's `UrlSet`, for `Federation(urls=...)` or `UrlAccess`.
        files: Each client's file, if `directory` was given.
        expires: The Unix time at which the first of the sets expires.
    """

    sets: Mapping[str, UrlSet] = field(repr=False)
    files: Mapping[str, Path]
    expires: int


@dataclass(frozen=True, slots=True)
class UrlScope:
    """The objects to sign URLs for, and the resource's first round, if there is a resource."""

    request: UrlRequest
    spec: RoundSpec | None = None


def issue_urls(
    target: Resource,
    clients: Iterable[str],
    *,
    hours: float = 1,
    directory: str | os.PathLike[str] | None = None,
    up_to: int | str | None = None,
    rounds: tuple[int, int] | None = None,
    insecure: bool = False,
    endpoint: str | None = None,
    public_endpoint: str | None = None,
    region: str | None = None,
    addressing_style: str | None = None,
    profile: str | None = None,
) -> IssuedUrls:
    """Presign the URLs with which clients upload updates and read models and the pointer.

    Send each client only its own set. A warning is logged if the signing credentials are
    temporary and may expire before the URLs.

    Args:
        target: A round or series as a path or mapping, or `s3://BUCKET/PREFIX/` for uploads only.
        clients: Unique names. Each client writes `PREFIX/NAME.safetensors`.
        hours: The lifetime of the URLs, from 0.01 to 168.
        directory: Write `NAME.json` here for each client, readable only by the current user.
        up_to: Start a multipart upload for updates of up to this size, in bytes or as a string
            such as `"20GiB"`. By default an update is a single PUT of at most 5 GiB.
        rounds: The first and last round of a series, inclusive. Defaults to all, at most 1,000.
        insecure: Issue the URLs even if clients could reach each other's objects, or would use
            plain HTTP to an IP address other than loopback, or to a public host name.
        endpoint: Overrides the store's URL.
        public_endpoint: The store's URL for clients, if it differs from `endpoint`.
        region: Overrides the region of the resource or of the AWS configuration.
        addressing_style: `Path` or `VirtualHost`.
        profile: The AWS profile to sign with. Defaults to the standard credential lookup.

    Returns:
        The URLs of each client.

    Raises:
        ResourceError: The resource is unreadable or invalid.
        StoreError: The store is unreachable or rejects the credentials.
        UsageError: An argument is invalid, the series has no pointer or is secure, a file holds
            something else, or the store is insecure.
        OSError: A file cannot be written.
    """
    runtime = Runtime(profile, endpoint, region, addressing_style)
    scope = url_scope(target, runtime, rounds, up_to)
    return execute_issue(scope, clients, runtime, hours, directory, public_endpoint, insecure)


def url_scope(
    target: Resource, runtime: Runtime, rounds: tuple[int, int] | None, up_to: int | str | None
) -> UrlScope:
    """Determine the objects that clients need. Raises UsageError and ResourceError."""
    size = None if up_to is None else _size_in_bytes(up_to, runtime)
    if isinstance(target, str) and target.startswith("s3://"):
        match = re.fullmatch(r"s3://([^/]+)/(.*/)", target, re.DOTALL)
        if match is None:
            raise UsageError(
                f"{target} is not of the form s3://BUCKET/PREFIX/, with a final slash."
            )
        scope = UrlScope(UrlRequest([(None, match[1], match[2])], [], up_to=size))
    else:
        resource = read_resource(target)
        if resource.secure is not None:
            raise UsageError(
                f"{resource.name} has spec.secureAggregation, whose messages need URLs that only "
                "the runner issues. Use gradsharding invite for each member."
            )
        if isinstance(resource, SeriesSpec):
            return series_scope(resource, runtime, rounds, size)
        scope = _round_scope(resource, size)
    if rounds is not None:
        raise UsageError(f"{runtime.argument('rounds')} applies only to a series.")
    return scope


def execute_issue(
    scope: UrlScope,
    clients: Iterable[str],
    runtime: Runtime,
    hours: float,
    directory: str | os.PathLike[str] | None,
    public_endpoint: str | None,
    insecure: bool,
    on_warning: Callable[[str], object] = warn,
) -> IssuedUrls:
    """Sign URLs for the SDK or the CLI. Arguments override the resource's store settings."""
    names = _client_names(clients)
    check_range(runtime.argument("hours"), hours, _MIN_HOURS, _MAX_HOURS)
    folder = optional_path("directory", directory)
    check_text(runtime.argument("public_endpoint"), public_endpoint)
    files = {} if folder is None else {name: folder / f"{name}.json" for name in names}
    for file in files.values():
        check_url_file(file)
    request = scope.request
    spec = scope.spec
    options = runtime
    public = None
    if spec is not None:
        options = runtime.with_defaults(spec.store)
        public_endpoint = public_endpoint or spec.store.public_endpoint
    _, bucket, prefix = request.updates[0]
    store = open_client(bucket, options, spec)
    if public_endpoint:
        public = open_client(bucket, replace(options, endpoint=public_endpoint), spec)
    if not insecure:
        target = CheckTarget(
            options.endpoint or resolve_endpoint(options.profile),
            store.region,
            bucket,
            f"{prefix.removesuffix('/')}.doctor/",
            options.addressing_style,
            spec,
            public_endpoint,
        )
        _refuse_insecure_store(target, runtime)
    issuer = Issuer(store, timedelta(hours=hours), public, on_warning=on_warning)
    if spec is not None and request.models:
        output = _open_output(spec, options)
        try:
            register_clients(output, request, names)
        except StoreRefused as error:  # such credentials may still be good for uploads
            on_warning(f"The URLs do not cover the rounds' manifests: {error}")
        request = replace(request, config=_config_files(spec, output, on_warning))
    sets = {name: issuer.issue(name, request) for name in names}
    if folder is not None:
        folder.mkdir(parents=True, exist_ok=True)
        for name, file in files.items():
            _write_private(file, sets[name])
    return IssuedUrls(sets, files, min(urls.expires for urls in sets.values()))


def _refuse_insecure_store(target: CheckTarget, runtime: Runtime) -> None:
    shielding = Shielding()
    with suppress(StoreRefused):  # the issuer may be allowed nothing but the uploads
        shielding = examine_shielding(runtime.open_bench(target, runtime.profile))
    if fault := shielding.fault(target.public_endpoint or target.endpoint):
        raise InsecureStore(fault, is_cli=runtime.is_cli)


def _open_output(spec: RoundSpec, options: StoreOptions) -> Bucket:
    region = options.region or spec.store.region
    store = replace(spec.store, region=region, addressing_style=options.addressing_style)
    return open_buckets(replace(spec, store=store), options.profile, options.endpoint)[1]


def _config_files(
    spec: RoundSpec, output: Bucket, on_warning: Callable[[str], object]
) -> list[tuple[str, ObjectLocation]]:
    """List the files of ``output.configFrom``, which are signed once instead of once per round."""
    folder = spec.output.config_from
    if folder is None:
        return []
    from gradsharding._coordinator.rounds.collection.config_files import config_files

    try:
        names = config_files(output, spec)
    except (RoundFailed, StoreRefused) as error:
        on_warning(f"The URLs do not cover the model's config files: {error}")
        return []
    return [(name, ObjectLocation(spec.output.bucket, folder + name)) for name in names]


def _round_scope(spec: RoundSpec, up_to: int | None) -> UrlScope:
    output = ObjectLocation(spec.output.bucket, spec.output.key)
    base = spec.aggregation.base
    models = [] if base is None else [ObjectLocation(spec.output.bucket, base.key)]
    updates = [(None, spec.updates.bucket, spec.updates.prefix)]
    if spec.output.split is not None:  # the number of output files is not known yet
        return UrlScope(UrlRequest(updates, models, up_to=up_to), spec)
    request = UrlRequest(
        updates,
        [*models, output],
        model=output,
        up_to=up_to,
        patches=_patches([spec]),
        prefixes={output.key: spec.updates.prefix},
    )
    return UrlScope(request, spec)


def series_scope(
    series: SeriesSpec, runtime: Runtime, rounds: object = None, up_to: int | None = None
) -> UrlScope:
    """Determine the objects that the clients of a series need. Raises UsageError."""
    if series.pointer is None:
        raise UsageError(
            f"The series {series.name} has no spec.pointer, which clients need to find the "
            "current round. Add one."
        )
    if not series.rounds:
        raise UsageError(
            f"The series {series.name} has no rounds, and a URL file cannot carry scores. Use "
            "gradsharding invite."
        )
    first = series.first_round
    last = series.last_round
    argument = runtime.argument("rounds")
    if rounds is not None:
        # Not any sequence: range(1, 3) would be ambiguous about its last round.
        if not isinstance(rounds, tuple | list) or list(map(type, rounds)) != [int, int]:
            raise UsageError(
                f"{argument} must be a pair (first, last), not {describe_value(rounds)}."
            )
        low, high = rounds
        if not first <= low <= high <= last:
            raise UsageError(f"{argument} {low}-{high} is not a range within {first}-{last}.")
        first = low
        last = high
    if last - first >= _MAX_ROUNDS:
        raise UsageError(
            f"{last - first + 1} rounds are too many at a time: select at most {_MAX_ROUNDS} "
            f"with {argument}."
        )
    earliest = max(series.first_round, first - _EARLIER_MODELS)
    specs = {number: series.round(number, None) for number in range(earliest, last + 1)}
    models = [ObjectLocation(spec.output.bucket, spec.output.key) for spec in specs.values()]
    if series.initial_model is not None:
        models.insert(0, ObjectLocation(specs[first].output.bucket, series.initial_model))
    updates = [
        (number, spec.updates.bucket, spec.updates.prefix)
        for number, spec in specs.items()
        if number >= first
    ]
    pointer = ObjectLocation(series.pointer.bucket, series.pointer.key)
    request = UrlRequest(
        updates,
        models,
        pointer,
        up_to=up_to,
        patches=_patches(specs.values()),
        max_request_bytes=series.max_request_bytes,
        prefixes={spec.output.key: spec.updates.prefix for spec in specs.values()},
        has_noise=series.has_noise,
    )
    return UrlScope(request, specs[first])


def _patches(specs: Iterable[RoundSpec]) -> list[ObjectLocation]:
    outputs = (spec.output for spec in specs)
    return [ObjectLocation(output.bucket, key) for output in outputs if (key := output.patch_key)]


def _client_names(clients: object) -> list[str]:
    if isinstance(clients, str) or not isinstance(clients, Iterable):
        raise UsageError(f"clients must be a list of names, not {describe_value(clients)}.")
    names = list(clients)
    if not names:
        raise UsageError("clients must contain at least one name.")
    for name in names:
        if not isinstance(name, str) or not name or "/" in name or "\0" in name:
            raise UsageError(
                f"Invalid client name {describe_value(name)}: use a non-empty string without a slash."
            )
    [(name, count)] = Counter(names).most_common(1)
    if count > 1:
        raise UsageError(
            f"Client {describe_value(name)} is named twice: each client needs its own object."
        )
    return names


def _size_in_bytes(value: int | str, runtime: Runtime) -> int:
    size = 0
    with suppress(ValueError):
        size = parse_shard_size(value)
    if not 0 < size <= _MAX_OBJECT_BYTES:
        raise UsageError(
            f"{runtime.argument('up_to')} {value} is not a size from 1 byte to 5 TiB. Use an "
            "integer, optionally with KB, MB, GB, KiB, MiB or GiB."
        )
    return size


def _write_private(file: Path, urls: UrlSet) -> None:
    descriptor = os.open(file, os.O_WRONLY | os.O_CREAT | os.O_TRUNC, 0o600)
    with os.fdopen(descriptor, "w") as out:
        file.chmod(0o600)  # an existing file would keep its mode
        json.dump(urls.to_document(), out)
        out.write("\n")
