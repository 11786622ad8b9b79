"""Read and validate the operator's settings from environment variables."""

import json
import re
from collections.abc import Callable, Mapping
from dataclasses import dataclass
from functools import partial
from typing import Any

from gradsharding._coordinator.platforms.aws_lambda.build import ALLOWED
from gradsharding._coordinator.platforms.knative.service import PodSettings
from gradsharding.errors import SettingsError

PREFIX = "GRADSHARDING_"
DEFAULT_ENDPOINTS = ("*.svc", "*.svc.cluster.local", "s3.*.amazonaws.com", "s3.*.amazonaws.com.cn")

_RESERVED_LABEL = re.compile(
    r"app\.kubernetes\.io/(name|instance|component|version|managed-by)"
    r"|helm\.sh/chart|pod-template-hash"
    r"|(.+\.)?(gradsharding\.dev|knative\.dev|rbac\.authorization\.k8s\.io)/.*"
)
"""Labels that select or configure objects. The chart has the same rule, in _names.tpl."""


@dataclass(frozen=True, slots=True)
class Settings:
    """Operator settings, read once at startup. Rounds cannot override them."""

    pods: PodSettings
    """``REDUCER_IMAGE`` (no default), ``FUNCTION_CPU_REQUEST`` (250m), ``FUNCTION_NODE_SELECTOR``,
    ``FUNCTION_TOLERATIONS``, ``FUNCTION_LABELS``, ``FUNCTION_ANNOTATIONS``,
    ``FUNCTION_PULL_SECRETS``, ``FUNCTION_SECURITY_CONTEXT``, ``FUNCTION_POD_SECURITY_CONTEXT``,
    ``FUNCTION_AFFINITY``, ``FUNCTION_TOPOLOGY_SPREAD``, ``COMMON_LABELS`` (JSON each),
    ``FUNCTION_PRIORITY_CLASS``."""
    allowed_endpoints: tuple[str, ...] = DEFAULT_ENDPOINTS
    """``ALLOWED_ENDPOINTS``: globs of host names or host:port, separated by spaces."""
    ambient_credentials: bool = False
    """``AMBIENT_CREDENTIALS``: whether rounds without a Secret use the operator's credentials."""
    lambda_functions: tuple[str, ...] = ALLOWED
    """``LAMBDA_FUNCTIONS``: globs of function names that rounds may call."""
    port: int = 8080
    """``PORT`` of /healthz, /readyz and /metrics."""
    idle_function_seconds: int = 3600
    """``IDLE_FUNCTION_SECONDS``: idle time after which a function is deleted."""
    store_proxy: bool = False
    """``STORE_PROXY``: whether the operator's own requests to stores follow ``HTTPS_PROXY``,
    ``HTTP_PROXY`` and ``NO_PROXY``. Knative and Lambda functions always connect directly."""
    function_start_seconds: int = 600
    """``FUNCTION_START_SECONDS``: time for which a round may be unable to start any function pod
    before it fails."""
    series_metrics: bool = False
    """``SERIES_METRICS``: whether /metrics has gauges for each series."""

    @property
    def common_labels(self) -> Mapping[str, str]:
        """The labels of functions, of a series' rounds and of the members' Secrets."""
        return self.pods.common_labels


def read_settings(environment: Mapping[str, str]) -> Settings:
    """Read the settings from the environment. Raises SettingsError."""

    def get[T](name: str, default: T, read: Callable[[str], T]) -> T:
        text = environment.get(PREFIX + name, "")
        if not text:
            return default
        try:
            return read(text)
        except (ValueError, TypeError) as error:
            raise SettingsError(f"environment variable {PREFIX}{name} {error}") from None

    image = environment.get(PREFIX + "REDUCER_IMAGE", "")
    if not image:
        raise SettingsError(
            f"environment variable {PREFIX}REDUCER_IMAGE is not set: specify the reducer image, "
            "such as registry.example/gradsharding-reducer:0.15.0"
        )
    pods = PodSettings(
        image=image,
        cpu_request=get("FUNCTION_CPU_REQUEST", "250m", _quantity),
        node_selector=get("FUNCTION_NODE_SELECTOR", {}, _strings),
        tolerations=get("FUNCTION_TOLERATIONS", (), _objects),
        affinity=get("FUNCTION_AFFINITY", {}, _object),
        topology_spread_constraints=get("FUNCTION_TOPOLOGY_SPREAD", (), _objects),
        priority_class_name=get("FUNCTION_PRIORITY_CLASS", "", str),
        labels=get("FUNCTION_LABELS", {}, _strings),
        annotations=get("FUNCTION_ANNOTATIONS", {}, _strings),
        pull_secrets=get("FUNCTION_PULL_SECRETS", (), partial(_list, kind=str, what="names")),
        security_context=get("FUNCTION_SECURITY_CONTEXT", {}, _object),
        pod_security_context=get("FUNCTION_POD_SECURITY_CONTEXT", {}, _object),
        common_labels=get("COMMON_LABELS", {}, _common_labels),
    )
    return Settings(
        pods=pods,
        allowed_endpoints=get("ALLOWED_ENDPOINTS", DEFAULT_ENDPOINTS, _words),
        ambient_credentials=get("AMBIENT_CREDENTIALS", False, _switch),
        lambda_functions=get("LAMBDA_FUNCTIONS", ALLOWED, _words),
        port=get("PORT", 8080, _port),
        idle_function_seconds=get("IDLE_FUNCTION_SECONDS", 3600, partial(_seconds, minimum=60)),
        store_proxy=get("STORE_PROXY", False, _switch),
        function_start_seconds=get("FUNCTION_START_SECONDS", 600, partial(_seconds, minimum=10)),
        series_metrics=get("SERIES_METRICS", False, _switch),
    )


def _words(text: str) -> tuple[str, ...]:
    return tuple(text.split())


def _switch(text: str) -> bool:
    if text not in ("true", "false"):
        # A user may set STORE_PROXY to a proxy URL by mistake; keep its password out of the log.
        raise ValueError(f"must be true or false, not {text.rpartition('@')[2]!r}")
    return text == "true"


def _port(text: str) -> int:
    if not text.isdecimal() or not 1 <= int(text) <= 65535:
        raise ValueError(f"must be a port from 1 to 65535, not {text!r}")
    return int(text)


def _seconds(text: str, minimum: int) -> int:
    if not text.isdecimal() or int(text) < minimum:
        raise ValueError(f"must be a number of seconds, at least {minimum}, not {text!r}")
    return int(text)


def _quantity(text: str) -> str:
    if not re.fullmatch(r"[0-9]+(\.[0-9]+)?m?", text):
        raise ValueError(f"must be a CPU quantity such as 250m or 1, not {text!r}")
    return text


def _json(text: str, kind: type, what: str) -> Any:
    try:
        value = json.loads(text)
    except ValueError:
        value = None
    if not isinstance(value, kind):
        raise ValueError(f"must be JSON: {what}")  # noqa: TRY004 - like other invalid values
    return value


def _strings(text: str) -> Mapping[str, str]:
    value: dict[str, Any] = _json(text, dict, 'an object of strings, such as {"key":"value"}')
    if not all(isinstance(entry, str) for entry in value.values()):
        raise ValueError("must be JSON: an object whose values are strings")
    return value


def _common_labels(text: str) -> Mapping[str, str]:
    labels = _strings(text)
    for name in labels:
        if _RESERVED_LABEL.fullmatch(name):
            raise ValueError(
                f"cannot set {name!r}, which is reserved for the chart, the operator, Knative or "
                "Kubernetes: remove it, or choose another name"
            )
    return labels


def _object(text: str) -> Mapping[str, Any]:
    value: dict[str, Any] = _json(text, dict, "an object with the fields of the Kubernetes setting")
    return value


def _objects(text: str) -> tuple[Mapping[str, Any], ...]:
    return _list(text, dict, "objects")


def _list(text: str, kind: type, what: str) -> tuple[Any, ...]:
    value: list[Any] = _json(text, list, f"a list of {what}")
    if not all(isinstance(entry, kind) for entry in value):
        raise ValueError(f"must be JSON: a list of {what}")
    return tuple(value)
