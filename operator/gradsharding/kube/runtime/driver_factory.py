"""Build a round's driver from its credentials, certificates, buckets and platform."""

import contextlib
import math
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from functools import partial
from typing import Any, NoReturn

from gradsharding._coordinator.execution.driver import RoundDriver
from gradsharding._coordinator.execution.functions import with_default_concurrency
from gradsharding._coordinator.execution.retries import Pauses
from gradsharding._coordinator.planning.inputs.noise import MIN_SECRET_BYTES
from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.platforms.base import FunctionSpec, Platform, WaitReason
from gradsharding._coordinator.platforms.registry import measured_cost
from gradsharding._coordinator.rounds.options import CurrentMembers, RoundOptions
from gradsharding._coordinator.rounds.reconcile import Round
from gradsharding._coordinator.rounds.results import unusable_updates
from gradsharding._coordinator.rounds.state.timing import Timing
from gradsharding._coordinator.rounds.wait_policy import SERIES, SINGLE_ROUND
from gradsharding._shared.store import Bucket
from gradsharding._shared.store.credentials import Provider
from gradsharding._shared.store.wire.checked_pool import CheckHost
from gradsharding._shared.threads import in_thread
from gradsharding.api.platforms import Declaration, declared
from gradsharding.api.spec import VIRTUAL_HOST, RoundSpec
from gradsharding.errors import RoundFailed, StoreError
from gradsharding.kube.runtime.api import KubeApi
from gradsharding.kube.runtime.endpoints import check_endpoint, checked_addresses
from gradsharding.kube.runtime.secrets import RotatingKeys, SecretUnusable, text
from gradsharding.kube.runtime.settings import Settings
from gradsharding.kube.runtime.work_queue import WorkQueue
from gradsharding_reducer.network.addresses import Resolve

MAX_CERTIFICATE_BYTES = 128_000
"""Functions receive certificates in an environment variable, which Linux limits to 128 KiB."""

OpenBucket = Callable[[RoundSpec, str, Provider, str | None, CheckHost], Bucket]
"""Opens a bucket, given (spec, name, credentials, certificates, address validation)."""
BuildPlatform = Callable[[RoundSpec, str, Mapping[str, Any]], Platform]
"""Builds a platform, given (spec, namespace, owner reference)."""


@dataclass(frozen=True, slots=True)
class RoundIdentity:
    """The immutable identity of a round."""

    namespace: str
    name: str
    uid: str
    created: float
    """Unix seconds."""
    owner: Mapping[str, Any]
    """An owner reference to the round."""
    has_pointer: bool
    """Whether clients follow a pointer, and so replace updates that an earlier run rejected."""
    is_in_series: bool = False
    store: str = ""
    """Names the round's store in the work queue."""

    @property
    def log_fields(self) -> dict[str, str]:
        """The fields that identify the round in a log record."""
        return {"namespace": self.namespace, "round": self.name}


@dataclass(frozen=True, slots=True)
class DriverFactory:
    """Build drivers; one factory is shared by all rounds."""

    settings: Settings
    secrets: KubeApi
    api_servers: set[tuple[str, int]]
    """API server (address, port) pairs, discovered at run time and forbidden as stores."""
    bucket: OpenBucket
    platform: BuildPlatform
    resolve: Resolve
    check_store: Callable[[Bucket, str], None]
    ambient: Callable[[], Provider]
    """Returns the operator's own credentials; used only if the settings allow it."""
    clock: Callable[[], float]
    tuning: Tuning = field(default_factory=Tuning)
    timing: Timing = field(default_factory=Timing)
    pauses: Pauses = field(default_factory=Pauses)
    queue: WorkQueue = field(default_factory=WorkQueue)
    monotonic: Callable[[], float] | None = None

    async def read_secrets(
        self, spec: RoundSpec, namespace: str, keys: RotatingKeys, max_age: float = 0.0
    ) -> str:
        """Refresh ``keys`` and return the store's CA certificates as PEM. Raises SecretUnusable.

        Secrets that were read in the last ``max_age`` seconds are not read again.
        """
        store = spec.store
        if store.credentials_secret_name is not None:
            name = store.credentials_secret_name
            keys.replace(name, await self.secrets.secret(namespace, name, max_age))
        elif not self.settings.ambient_credentials:
            raise SecretUnusable(
                "spec.store.credentialsSecretName is not set, and ambient credentials are "
                "disabled in this operator: specify a Secret with accessKey and secretKey"
            )
        await self._read_noise(spec, namespace, keys, max_age)
        if store.ca_secret_name is None:
            return ""
        name = store.ca_secret_name
        certificates = text(name, await self.secrets.secret(namespace, name, max_age), "ca.crt")
        size = len(certificates.encode())
        if size > MAX_CERTIFICATE_BYTES:
            raise SecretUnusable(
                f"key ca.crt of Secret {name} has {size:,} bytes, but the limit is "
                f"{MAX_CERTIFICATE_BYTES:,}: include only the certificates that the store needs"
            )
        return certificates

    async def _read_noise(
        self, spec: RoundSpec, namespace: str, keys: RotatingKeys, max_age: float
    ) -> None:
        noise = spec.aggregation.noise
        if noise is None:
            return
        if noise.secret_name is None:
            raise SecretUnusable(
                "spec.aggregation.noise.secretName is not set: "
                "specify a Secret with a random value in its key `noise`"
            )
        data = await self.secrets.secret(namespace, noise.secret_name, max_age)
        secret = text(noise.secret_name, data, "noise")
        if len(secret.encode()) < MIN_SECRET_BYTES:
            raise SecretUnusable(
                f"key noise of Secret {noise.secret_name} is shorter than {MIN_SECRET_BYTES} "
                "characters: generate one with `openssl rand -hex 32`"
            )
        keys.noise = secret.encode()

    async def check(self, spec: RoundSpec, *others: str) -> None:
        """Validate the hosts of the round's buckets and ``others``. Raises EndpointRefused."""
        store = spec.store
        allowed = self.settings.allowed_endpoints
        named = {"endpoint": store.endpoint}
        outside = declared(spec.function.platform).capabilities.outside
        if outside and store.public_endpoint is not None:
            # Only functions outside the cluster use this endpoint; otherwise only clients do.
            named["publicEndpoint"] = store.public_endpoint
        buckets = sorted({spec.updates.bucket, spec.output.bucket, *others})

        def check_all() -> None:
            for name, endpoint in named.items():
                check = partial(check_endpoint, name, endpoint, store.region, allowed)
                # Virtual-hosted requests put the bucket name in the host.
                is_hosted = endpoint is not None and store.addressing_style == VIRTUAL_HOST
                for bucket in (None, *buckets) if is_hosted else (None,):
                    check(self.api_servers, self.resolve, bucket)

        await in_thread(check_all)

    def site_endpoint(self, spec: RoundSpec) -> str | None:
        """Return the address that sites use, if the operator may send requests there. It blocks."""
        store = spec.store
        if store.public_endpoint is None:
            return None
        allowed = self.settings.allowed_endpoints
        check = partial(
            check_endpoint, "publicEndpoint", store.public_endpoint, store.region, allowed
        )
        bucket = spec.output.bucket if store.addressing_style == VIRTUAL_HOST else None
        try:
            check(self.api_servers, self.resolve, bucket)
        except StoreError:
            return None
        return store.public_endpoint

    def open_bucket(self, spec: RoundSpec, name: str, keys: RotatingKeys, ca: str) -> Bucket:
        """Open one of a round's buckets. Raises StoreRefused if the store settings are invalid.

        Its requests raise EndpointRefused whenever its host resolves to a forbidden address.
        """
        check_host = partial(checked_addresses, "endpoint", self.api_servers, self.resolve)
        named = spec.store.credentials_secret_name is not None
        return self.bucket(spec, name, keys if named else self.ambient(), ca or None, check_host)

    def driver(
        self,
        spec: RoundSpec,
        identity: RoundIdentity,
        keys: RotatingKeys,
        ca: str,
        only_clean_up: bool = False,
        members: CurrentMembers | None = None,
        awaits_silent: Callable[[], bool] = lambda: False,
    ) -> RoundDriver:
        """Build a driver.

        Raises StoreRefused if the store settings are invalid, and RoundFailed if the platform is
        not allowed, unless ``only_clean_up`` is set.
        """
        buckets = {
            name: self.open_bucket(spec, name, keys, ca)
            for name in {spec.updates.bucket, spec.output.bucket}
        }
        try:
            platform = self.platform(spec, identity.namespace, identity.owner)
        except RoundFailed as refusal:
            if not only_clean_up:
                raise
            platform = Refused(declared(spec.function.platform), refusal)
        updates = buckets[spec.updates.bucket]
        output = buckets[spec.output.bucket]
        policy = SERIES if identity.is_in_series else SINGLE_ROUND
        policy = replace(policy, awaits_silent=awaits_silent)
        options = RoundOptions(
            started=identity.created,
            policy=policy,
            check_store=self.check_store,
            clock=self.clock,
            price=measured_cost,
            tuning=self.tuning,
            timing=self.timing,
            unusable=partial(unusable_updates, output, spec) if identity.has_pointer else tuple,
            members=members,
            # A restart of the operator does not renew the deadline of a single round either.
            monotonic=self.monotonic if identity.is_in_series else None,
        )
        spec = with_default_concurrency(spec, updates, platform.capabilities)
        round_ = Round(spec, identity.uid, updates, output, options)
        return RoundDriver(
            round_,
            platform,
            ca or None,
            pauses=self.pauses,
            noise_secret=keys.noise,
            before_peek=partial(self.queue.before_peek, identity.store),
            members_poll_seconds=math.inf,  # a watch reports them
            sweeps_late_writes=True,  # see LateWrites
        )


class Refused:
    """A platform that invokes nothing and raises the original refusal instead."""

    trouble: WaitReason | None = None

    def __init__(self, declared: Declaration, refusal: RoundFailed) -> None:
        self.name = declared.label
        self.capabilities = declared.capabilities
        self._refusal = refusal

    async def prepare(self, function: FunctionSpec) -> None:  # noqa: ARG002 (the protocol's)
        """Raise the refusal."""
        raise self._refusal

    def turn(self, round_: str) -> contextlib.AbstractAsyncContextManager[None]:  # noqa: ARG002
        """Grant a slot immediately."""
        return contextlib.nullcontext()

    async def invoke(self, task: Any, attempt: int) -> NoReturn:  # noqa: ARG002
        """Raise the refusal."""
        raise self._refusal

    async def release(self) -> None:
        """Do nothing; no resources are held."""
