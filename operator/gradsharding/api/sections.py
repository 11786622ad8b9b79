"""Validated sections of a round's spec. Durations are in seconds, and None means unset."""

from collections.abc import Mapping
from dataclasses import dataclass, field, replace

from gradsharding._shared.documents.keys import PATCH_SUFFIX
from gradsharding_reducer.custom.declaration import CustomFunction
from gradsharding_reducer.encoding import QUANTIZATIONS, Quantization
from gradsharding_reducer.methods import method_of
from gradsharding_reducer.methods.base import AggregationMethod
from gradsharding_reducer.task import RESIDUAL, WEIGHTS

DEFAULT_CONCURRENCY = 16
"""More functions need a cluster's room or a store's bandwidth, which the planner cannot see."""

KEY_ORDER = "KeyOrder"
ROTATING = "Rotating"
SELECTIONS = (KEY_ORDER, ROTATING)
"""The ranking of updates when there are more than ``maxCount``."""

AUTO = "Auto"
ALWAYS = "Always"
NEVER = "Never"
METRICS_POLICIES = (AUTO, ALWAYS, NEVER)
"""When a round publishes its clients' metrics. Auto publishes them unless it adds noise."""

INT8 = "Int8"
INT4 = "Int4"
INT1 = "Int1"
COMPRESSIONS = (INT8, INT4, INT1)
"""The values of a round's ``output.patch`` and of a series' ``compression``.

In lowercase, each is the name of a tensor encoding.
"""


def quantization_of(compression: str) -> Quantization:
    """Return the properties of one of ``COMPRESSIONS``."""
    return QUANTIZATIONS[compression.lower()]


@dataclass(frozen=True, slots=True)
class StoreSpec:
    """Connection settings for the object store. Secrets are in the round's namespace.

    Attributes:
        endpoint: The store's URL, or None for AWS S3.
        addressing_style: Path or VirtualHost. None means VirtualHost for AWS S3, otherwise Path.
        public_endpoint: The store's URL from outside the cluster. None means ``endpoint``.
    """

    endpoint: str | None
    region: str
    credentials_secret_name: str | None
    ca_secret_name: str | None
    addressing_style: str | None = None
    public_endpoint: str | None = None


@dataclass(frozen=True, slots=True)
class TensorsSpec:
    """Glob patterns that select tensors by name. An empty ``include`` matches every tensor."""

    include: tuple[str, ...] = ()
    exclude: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class BaseSpec:
    """The model that the round starts from, in the output bucket."""

    key: str


DEFAULT_DEADLINE_SECONDS = 600


def collection_deadline(started: float, seconds: float, outage_seconds: float = 0.0) -> float:
    """Return when a round that began collecting at ``started`` stops waiting, in Unix seconds.

    No site can upload while the store is unreachable, so outages extend the round.
    """
    return started + outage_seconds + seconds


@dataclass(frozen=True, slots=True)
class UpdatesSpec:
    """The location of the updates and the rules for collecting them.

    If ``max_count`` is None, collection continues until the deadline.
    """

    bucket: str
    prefix: str
    min_count: int
    max_count: int | None
    deadline_seconds: int
    max_num_examples: int
    content: str = WEIGHTS
    """Whether updates are whole models or differences from the base model.

    Integer and boolean tensors always hold plain values.
    """
    tensors: TensorsSpec | None = None
    """The tensors to aggregate, or None for all."""
    model: BaseSpec | None = None
    """The model that clients started from, for a round without a base.

    Updates are validated against it. It is not part of the spec digest.
    """
    selection: str | None = None
    """One of ``SELECTIONS``. None means KeyOrder. It is not part of the spec digest."""
    metrics: str | None = None
    """One of ``METRICS_POLICIES``. None means Auto. It is not part of the spec digest."""


@dataclass(frozen=True, slots=True)
class StateSpec:
    """The optimizer state that the round starts from: one object per vector, in the output bucket."""

    prefix: str


@dataclass(frozen=True, slots=True)
class ClippingSpec:
    """Norm clipping: updates whose L2 norm exceeds ``max_norm`` are scaled down to it."""

    max_norm: float


@dataclass(frozen=True, slots=True)
class NoiseSpec:
    """Gaussian noise of ``multiplier`` times the clipping norm, added to the sum of the updates.

    The noise is derived from the ``noise`` key of the Secret, in the round's namespace.
    """

    multiplier: float
    secret_name: str | None


@dataclass(frozen=True, slots=True)
class AggregationSpec:
    """The aggregation method, its weighting, and the policy for invalid updates.

    In the resource, ``parameters`` are siblings of ``method``. ``base`` is set if the method or
    clipping needs it, or if deltas are added to it. Without ``state``, every state vector starts
    from zeros. ``weights`` is set for Explicit weighting and is keyed by update name: the object
    key without prefix and suffix.
    """

    method: str
    weighting: str
    invalid_update_policy: str
    parameters: Mapping[str, int | float | str | bool] = field(default_factory=dict, hash=False)
    base: BaseSpec | None = None
    state: StateSpec | None = None
    weights: Mapping[str, int] | None = field(default=None, hash=False)
    max_weight_share: float | None = None
    clipping: ClippingSpec | None = None
    noise: NoiseSpec | None = None
    buffers: tuple[str, ...] | None = None
    """Glob patterns that name the normalization statistics.

    None selects the PyTorch, Keras and Flax names. An empty tuple selects no tensors.
    """
    custom: CustomFunction | None = None

    @property
    def implementation(self) -> AggregationMethod:
        """The method, with the state and the passes that a user's function needs."""
        return method_of(self.method, self.custom)

    @property
    def max_norm(self) -> float | None:
        """The clipping norm, or None without clipping."""
        return self.clipping.max_norm if self.clipping is not None else None

    @property
    def measures_updates(self) -> bool:
        """Whether the result depends on the updates' norms, or on the distances between them."""
        method = self.implementation
        return self.clipping is not None or method.chooses or method.needs_gram

    def state_keys(self, prefix: str) -> dict[str, str]:
        """Map each of the optimizer's vectors to its key; see also ``RoundSpec.state_keys``."""
        return {name: f"{prefix}{name}.safetensors" for name in self.implementation.vectors}


@dataclass(frozen=True, slots=True)
class OutputSpec:
    """The location of the result.

    ``state_prefix`` is set for optimizer state or a patch. ``split`` is AsUpdates for a
    multi-file result, in which case ``key`` names the index, or None for a single file.
    """

    bucket: str
    key: str
    state_prefix: str | None = None
    split: str | None = None
    config_from: str | None = None
    """A model folder in the same bucket whose config files are copied next to the result."""
    patch: str | None = None
    """One of ``COMPRESSIONS``, to quantize the step from the base and also write it as a patch."""

    @property
    def patch_key(self) -> str | None:
        """The object key of the patch, or None if the round writes none."""
        return None if self.patch is None else f"{self.key}{PATCH_SUFFIX}"


def state_keys(aggregation: AggregationSpec, output: OutputSpec, prefix: str) -> dict[str, str]:
    """Map each state vector to its key under the prefix: the optimizer's, then the residual.

    The residual's key is reserved even if the model's dtypes turn out to need none.
    """
    keys = aggregation.state_keys(prefix)
    if output.patch is not None:
        keys[RESIDUAL] = f"{prefix}{RESIDUAL}.safetensors"
    return keys


@dataclass(frozen=True, slots=True)
class LambdaSpec:
    """A deployed AWS Lambda function, by name or ARN.

    ``region`` defaults to the ARN's region, then to the store's.
    """

    function_name: str
    region: str | None


@dataclass(frozen=True, slots=True)
class FunctionSettings:
    """The platform and resource limits of the reducer functions.

    If ``shards`` is None, the planner chooses a count of up to ``concurrency``. ``aws_lambda``
    is set if and only if the platform is Lambda.
    """

    platform: str
    memory_mib: int
    timeout_seconds: int
    backoff_limit: int
    max_concurrency: int | None
    shards: int | None
    aws_lambda: LambdaSpec | None
    default_concurrency: int = field(default=DEFAULT_CONCURRENCY, compare=False)
    """The limit without ``max_concurrency``. A runner derives it from the platform and the store
    that it really uses, so it is no field of the resource."""

    @property
    def concurrency(self) -> int:
        """The most invocations that the round runs at once."""
        return self.max_concurrency or self.default_concurrency

    def within_quota(self, quota: int | None) -> FunctionSettings:
        """Lower a wide default to the quota that a runner has met, if any."""
        if quota is None:
            return self
        # Other users of the account may have caused a low quota, and may end at any time.
        room = max(quota, DEFAULT_CONCURRENCY)
        return replace(self, default_concurrency=min(self.default_concurrency, room))
