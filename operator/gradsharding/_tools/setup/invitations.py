"""Invite a member to a series, with a file that stays valid for as long as a runner renews it."""

import json
import os
import tempfile
import time
from collections.abc import Iterator
from contextlib import contextmanager, nullcontext
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TextIO

from gradsharding._coordinator.members.delivery import with_origin
from gradsharding._coordinator.members.signing import credentials_warnings
from gradsharding._coordinator.series.access import MemberServices
from gradsharding._shared.documents.invitation import Invitation
from gradsharding._shared.store.checks.shielding import Shielding, examine_shielding, is_local
from gradsharding._tools.session.arguments import (
    InsecureStore,
    UsageError,
    check_range,
    check_url_file,
    optional_path,
)
from gradsharding._tools.session.connections import CheckTarget
from gradsharding._tools.session.resources import Resource, read_series
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.setup.gateway import gateway_warnings
from gradsharding.api.fields import describe_value
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import ModelWarning
from gradsharding.errors.reason import WarningCode

_MAX_HOURS = 168
_MIN_HOURS = 0.002
_MIN_IDLE_HOURS = 0.01
"""An invitation must outlast the interval at which a busy or an idle runner looks for new ones."""


@dataclass(frozen=True, slots=True)
class InviteResult:
    """An invitation that was issued. It grants access, so `repr` omits its URL.

    Attributes:
        invitation: The invitation, for `Federation(urls=...)`.
        file: The file that it was written to, if `output` was given.
        expires: The Unix time by which the site must first use it. None if temporary credentials
            of unknown expiration signed it.
        replaced: The number of earlier invitations that were revoked.
        warnings: `MembersNotShielded` if a member could reach the objects of others, or if
            updates would travel unencrypted.
            `ShortLivedCredentials` if the signing credentials may end within a day.
            `UpkeepFailed` if the runner could not be told of the invitation.
            `LocalInvitation` if it was signed for a port-forward, which no site can reach.
            `GatewayMisconfigured` if a quick check of the address that sites use fails.
    """

    invitation: Invitation = field(repr=False)
    file: Path | None
    expires: int | None
    replaced: int
    warnings: tuple[ModelWarning, ...]


def invite(
    series: Resource,
    member: str,
    *,
    output: str | os.PathLike[str] | None = None,
    hours: float = 168,
    replace: bool = False,
    insecure: bool = False,
    endpoint: str | None = None,
    profile: str | None = None,
) -> InviteResult:
    """Issue an invitation, through which a member without credentials takes part in a series.

    The runner of the series renews its URLs. Send each member only its own invitation.

    Args:
        series: A series with `spec.members` and `spec.pointer`, as a path or mapping.
        member: A name in `spec.members`.
        output: Write the invitation to this file, readable only by the current user.
        hours: The lifetime of each URL, from 0.002 to 168. At least 0.01 if the series has ended
            or is suspended.
        replace: Revoke the member's earlier invitation. Otherwise, both give the same access.
        insecure: Issue a first invitation even if members could reach each other's objects, or
            would use plain HTTP to an IP address other than loopback, or to a public host name.
        endpoint: Overrides the store's URL. Members use `store.publicEndpoint` if it is set.
        profile: The AWS profile to sign with. Defaults to the standard credential lookup.

    Returns:
        The invitation and its expiry.

    Raises:
        ResourceError: The resource is unreadable or invalid, or the pointer is another series'.
        StoreError: The store is unreachable or rejects the credentials.
        UsageError: An argument is invalid, the name is not a member, the series has no pointer,
            the file cannot be created or holds something else, or the store is insecure.
    """
    runtime = Runtime(profile, endpoint)
    resource = read_series(series)
    return execute_invite(resource, member, runtime, output, hours, replace, insecure=insecure)


def execute_invite(
    series: SeriesSpec,
    member: str,
    runtime: Runtime,
    output: str | os.PathLike[str] | None,
    hours: float,
    replaces: bool,
    *,
    insecure: bool,
    checks_gateway: bool = True,
) -> InviteResult:
    """Issue an invitation for the SDK or the CLI."""
    check_range(runtime.argument("hours"), hours, _MIN_HOURS, _MAX_HOURS)
    file = optional_path("output", output)
    if series.pointer is None:
        raise UsageError(
            f"The series {series.name} has no spec.pointer, which members need to find the "
            "current round. Add one."
        )
    if member not in [listed_member.name for listed_member in series.members or ()]:
        raise UsageError(
            f"{describe_value(member)} is not a member of the series {series.name}: add "
            f'"- name: {member!s:.63}" to spec.members, then invite it.'
        )
    first = series.round(series.first_round, None)
    updates, models = runtime.buckets(first)
    at_pointer = replace(first, updates=replace(first.updates, bucket=series.pointer.bucket))
    home = runtime.buckets(at_pointer)[0]
    access = MemberServices(series, updates, models, home)
    # The file is opened first, so that a wrong path does not cost a site its working invitation.
    with nullcontext() if file is None else _private_file(file) as out, runtime.cluster_hint(first):
        if hours < _MIN_IDLE_HOURS and (poll := access.poll_seconds()) >= hours * 3600 - 2:
            raise UsageError(
                f"{runtime.argument('hours')} must be at least {_MIN_IDLE_HOURS}, not {hours:g}: the "
                f"series is not running, so its runner looks for invitations only every {poll:g} s."
            )
        target = CheckTarget.of_round(first, runtime)
        bench = runtime.open_bench(target, runtime.profile)
        shielding = examine_shielding(bench)
        fault = shielding.fault(first.store.public_endpoint or target.endpoint)
        if fault and not insecure:
            # Refusing a renewal would stop a site, or keep a leaked invitation valid.
            if not (replaces or access.has_invited(member)):
                raise InsecureStore(fault, is_cli=runtime.is_cli)
            shielding = Shielding(fault)
        warnings = shielding.warnings
        is_direct = target.endpoint is None or is_local(target.endpoint)
        if checks_gateway and (first.store.public_endpoint or not is_direct):
            warnings += gateway_warnings(series, bench)
        warnings += _port_forward_warnings(first, runtime)
        # Renewing an invitation despite a fault does not accept that fault for the runner.
        is_insecure = None if fault and not insecure else insecure
        issued = access.invite(member, round(hours * 3600), replaces, is_insecure=is_insecure)
        warnings += issued.warnings
        invitation = with_origin(issued.invitation, series)
        warnings += credentials_warnings(home.signing_credentials(), time.time())
        if out is not None:
            print(json.dumps(invitation.to_document()), file=out)
    expires = invitation.expires if issued.is_certain else None
    return InviteResult(invitation, file, expires, issued.replaced, warnings)


def _port_forward_warnings(spec: RoundSpec, runtime: Runtime) -> tuple[ModelWarning, ...]:
    """Warn if the store is elsewhere, but the invitation is signed for this machine."""
    store = spec.store
    if store.public_endpoint or not store.endpoint or not runtime.endpoint:
        return ()
    if is_local(store.endpoint) or not is_local(runtime.endpoint):
        return ()
    message = (
        f"the invitation is for {runtime.endpoint}, which only this machine can reach. Set "
        "spec.template.store.publicEndpoint to the address at which sites reach the store "
        f"({store.endpoint} if they share the runner's network), apply the series, and invite "
        "again. In a cluster, you can give the member a secretName instead"
    )
    return (ModelWarning(WarningCode.LOCAL_INVITATION, message),)


@contextmanager
def _private_file(file: Path) -> Iterator[TextIO]:
    """Write a file with mode 0600 that replaces ``file`` atomically, unless the block raises."""
    if file.exists() and not file.is_file():
        raise UsageError(f"{file} is not a regular file: name a file for the invitation.")
    check_url_file(file)
    try:
        descriptor, partial = tempfile.mkstemp(dir=file.parent, prefix=".invitation-")
    except OSError as error:
        raise UsageError(f"{file} cannot be written: {error.strerror}.") from None
    try:
        with os.fdopen(descriptor, "w") as out:
            yield out
        Path(partial).replace(file)
    finally:
        Path(partial).unlink(missing_ok=True)
