"""Translate the Kubernetes client's ApiException into actionable errors. No I/O."""

import json
import re
from typing import Any

from gradsharding._coordinator.platforms.base import FunctionSpec, Unreachable
from gradsharding._coordinator.platforms.knative.disk import (
    POLICY_DENIAL,
    is_about_volume,
    with_volume_advice,
)
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason

_GATED_FIELDS = (
    "affinity",
    "nodeSelector",
    "priorityClassName",
    "securityContext",
    "tolerations",
    "topologySpreadConstraints",
)

_EMPTY_DIR_DISABLED = re.compile(
    r"EmptyDir volume support is (disabled|off)|must not set the field\(s\): .*\.emptyDir"
)

_KNATIVE_DENIAL = re.compile(r'knative\.dev" denied the request|must not set the field')


def is_about_the_object(error: Any) -> bool:
    """Whether a 404 refers to a missing object rather than a missing API."""
    try:
        return bool(json.loads(error.body).get("details", {}).get("name"))
    except ValueError, TypeError, AttributeError:
        return False


def rejects_initial_scale(error: Any) -> bool:
    """Whether Knative or a policy has rejected a Service's initial scale.

    By default, Knative forbids a scale of 0. Its webhook responds to every invalid field with a
    400 without details, so only the annotation's name in the message tells the fields apart.
    https://knative.dev/docs/serving/autoscaling/scale-bounds/#initial-scale
    """
    return error.status in (400, 403, 422) and "initial-scale" in (error.body or "")


def sample_pod_rejection(error: Any) -> str:
    """Return why a policy or a quota rejected the pod of a dry run, or an empty string.

    Such a rejection proves nothing about real pods. Knative's sample pod has none of their labels
    and annotations, and other pods may fill a quota only for now.
    """
    _, _, rejection = _message(error).partition("dry run failed")
    if "exceeded quota" in rejection or POLICY_DENIAL.search(rejection):
        return rejection.removeprefix(" with ").removesuffix(": spec.template")
    return ""


def volume_refusal(error: Any, function: FunctionSpec) -> RoundFailed | None:
    """Return the failure if Knative or a policy has rejected the function's volume."""
    message = _message(error)
    if error.status not in (400, 403, 422) or not is_about_volume(message, function):
        return None
    if sample_pod_rejection(error):
        return None
    if _EMPTY_DIR_DISABLED.search(message):
        remedy = f"set kubernetes.podspec-volumes-emptydir to enabled {_in_config('features')}"
        return RoundFailed(Reason.FEATURE_DISABLED, with_volume_advice(message, function, remedy))
    return RoundFailed(Reason.FUNCTION_REJECTED, with_volume_advice(message, function))


def refused(error: Any) -> Exception:
    """Map an API error to Unreachable (retryable) or RoundFailed (permanent)."""
    message = _message(error)
    if error.status == 404 and is_about_the_object(error):
        return Unreachable(f"the object was deleted concurrently: {message}")
    if error.status not in (400, 403, 404, 422):
        # Do not match on these messages: a webhook's URL also contains "timeout".
        return Unreachable(f"the Kubernetes API returned HTTP {error.status}: {message}")
    if error.status == 404:
        return RoundFailed(
            Reason.RUNTIME_UNAVAILABLE,
            "Knative Serving is not installed in this cluster: "
            "check with `kubectl get crd services.serving.knative.dev`",
        )
    if error.status == 403 and ("exceeded quota" in message or "for quota" in message):
        return Unreachable(f"a namespace quota prevents creating the function: {message}")
    if POLICY_DENIAL.search(message) and not _KNATIVE_DENIAL.search(message):
        # A policy chooses its own status and words, so neither says anything about the cause.
        return RoundFailed(
            Reason.FUNCTION_REJECTED,
            "an admission policy rejects the function's Knative Service: exempt the namespace, or "
            f"satisfy the policy, for example with the Helm value commonLabels ({message})",
        )
    if error.status == 403 and "webhook" not in message:
        return RoundFailed(
            Reason.FORBIDDEN,
            f"the operator has no permission to manage Knative Services here: {message}",
        )
    if "imeoutSeconds" in message or "timeout" in message.lower():
        return RoundFailed(
            Reason.TIMEOUT_NOT_ALLOWED,
            f"Knative rejected spec.function.timeoutSeconds: {message}; lower it, or raise "
            f"max-revision-timeout-seconds {_in_config('defaults')}",
        )
    if flags := _feature_flags(message):
        return RoundFailed(
            Reason.FEATURE_DISABLED,
            f"Knative forbids settings of function pods: set {', '.join(flags)} to enabled "
            f"{_in_config('features')}, or remove the settings ({message})",
        )
    return RoundFailed(Reason.FUNCTION_REJECTED, f"Knative rejected the function: {message}")


def _message(error: Any) -> str:
    text = error.body or ""
    try:
        return str(json.loads(text).get("message", ""))[:600]
    except ValueError, AttributeError:
        return str(text[:200])


def _in_config(section: str) -> str:
    """Say where a setting of Knative belongs. The Knative Operator overwrites edits of ConfigMaps.

    https://knative.dev/docs/install/operator/configuring-with-operator
    """
    return (
        f"in the ConfigMap config-{section} of namespace knative-serving (with the Knative "
        f"Operator: in spec.config.{section} of the KnativeServing)"
    )


def _feature_flags(message: str) -> list[str]:
    """Return the flags of all pod fields that Knative's webhook lists as forbidden."""
    forbidden = " ".join(re.findall(r"must not set the field\(s\): (.*)", message))
    return [f"kubernetes.podspec-{name.lower()}" for name in _GATED_FIELDS if name in forbidden]
