"""Find the mistyped trainer settings that ``kubectl apply`` has dropped. No I/O.

YAML reads ``{lr:0.01}`` as a name whose value is null, and kubectl takes null for a request to
delete that name. The mistake then shows only in kubectl's copy of the applied file.
"""

import json
from collections.abc import Mapping
from typing import Any

from gradsharding.api.trainer_settings import FIELD, settings_warnings, validated_settings
from gradsharding.errors import ModelWarning, ResourceError

LAST_APPLIED = "kubectl.kubernetes.io/last-applied-configuration"


def applied_settings_warnings(body: Mapping[str, Any]) -> tuple[ModelWarning, ...]:
    """Warn about the settings as they were applied, unless they have been changed since."""
    try:
        resource = json.loads(body["metadata"]["annotations"][LAST_APPLIED])
        applied = validated_settings(resource["spec"][FIELD], FIELD)
        current = validated_settings(body["spec"][FIELD], FIELD)
    except KeyError, TypeError, ValueError, RecursionError, ResourceError:
        return ()  # the annotation is optional, and nothing validates it
    if _without_nulls(applied or {}) != _without_nulls(current or {}):
        return ()  # kubectl patch leaves the annotation as it was
    return settings_warnings(applied)


def _without_nulls(value: object) -> object:
    if isinstance(value, dict):
        return {name: _without_nulls(child) for name, child in value.items() if child is not None}
    if isinstance(value, list):
        return [_without_nulls(child) for child in value]
    return value
