"""Generate ``spec.template`` in the series CRD from the round CRD.

The rest of the series CRD is written by hand, apart from the names that ``crd_methods`` fills in.
"""

import copy
import shutil
from collections.abc import Mapping
from pathlib import Path
from typing import Any

import yaml

from gradsharding.api.custom import SET_BY_SERIES
from gradsharding.api.series import (
    INHERITED,
    NEEDS_NUMBER,
    NUMBER,
    NUMBERED,
    ONE_CONFIG,
    ONE_FILE,
    USE_COMPRESSION,
    USE_HISTORY,
    USE_LATE_UPDATES,
    USE_MEMBERS,
    USE_SECURE,
)

ROOT = Path(__file__).resolve().parent.parent
ROUNDS = ROOT / "crds" / "aggregationrounds.yaml"
SERIES = ROOT / "crds" / "aggregationseries.yaml"
CHART_FILES = ROOT / "helm" / "gradsharding" / "files"

BEGIN = "# Generated from the round CRD by `make generate`. Do not edit."
END = "# End of the generated template."
RULES = "x-kubernetes-validations"
_INHERITED = ("aggregation.base", "aggregation.state", "updates.model")
"""Fields that the series sets for each round."""
_OF_SERIES = ("lateUpdates", "secureAggregation")
"""Fields that the series derives from its own of the same name."""


def template(crd: Mapping[str, Any]) -> dict[str, Any]:
    """Derive the template schema from the round CRD."""
    (version,) = crd["spec"]["versions"]
    schema = copy.deepcopy(version["schema"]["openAPIV3Schema"]["properties"]["spec"])
    schema["description"] = (
        "template is the spec of each round. {round} is replaced by the round number in "
        "updates.prefix, output.key and output.statePrefix. The base model and optimizer state "
        "come from the last successful round."
    )
    schema[RULES] = [
        rule
        for rule in schema[RULES]
        if not any(word in rule["rule"] for word in ("oldSelf", *_OF_SERIES, *_INHERITED))
        # The series' own rules replace those that spec.members or spec.compression affects.
        and "self.members" not in rule["rule"]
        and not ("patch" in rule["message"] or rule["fieldPath"] == ".output.patch")
    ] + [
        _forbid("ttlSecondsAfterFinished", USE_HISTORY),
        _forbid("members", USE_MEMBERS),
        _forbid("lateUpdates", USE_LATE_UPDATES),
        _forbid("secureAggregation", USE_SECURE),
        _forbid("output.split", ONE_FILE),
        _forbid("output.patch", USE_COMPRESSION),
    ]
    fields = schema["properties"]
    aggregation = fields["aggregation"]
    aggregation[RULES] = [
        rule for rule in aggregation[RULES] if rule.get("fieldPath") != ".base"
    ] + [_forbid("base", INHERITED), _forbid("state", INHERITED)]
    custom = aggregation["properties"]["custom"]
    custom[RULES] = [rule for rule in custom[RULES] if rule.get("fieldPath") != ".round"]
    custom[RULES].append(_forbid("round", SET_BY_SERIES))
    custom["properties"]["round"]["description"] = "round must not be set in a series."
    fields["updates"][RULES].append(_forbid("model", INHERITED))
    for section, name in (path.split(".") for path in _INHERITED):
        fields[section]["properties"][name] = {
            "type": "object",
            "description": f"{name} must not be set in a series.",
            "x-kubernetes-preserve-unknown-fields": True,
        }
    fields["members"] = {
        "type": "array",
        "description": "members must not be set in the template. Use the series' members instead.",
        "items": {
            "type": "object",
            "description": "members[] must not be set in the template.",
            "x-kubernetes-preserve-unknown-fields": True,
        },
    }
    for name in _OF_SERIES:
        fields[name] = {
            "type": "object",
            "description": f"{name} must not be set in the template. Use the series' field instead.",
            "x-kubernetes-preserve-unknown-fields": True,
        }
    fields["ttlSecondsAfterFinished"]["description"] = (
        "ttlSecondsAfterFinished must not be set in a series. Use history instead."
    )
    fields["output"]["properties"]["patch"]["description"] = (
        "patch must not be set in a series. Use compression instead."
    )
    for section, name in NUMBERED:
        fields[section]["properties"][name][RULES].append(
            {"rule": f"self.contains('{NUMBER}')", "message": NEEDS_NUMBER}
        )
    fields["output"]["properties"]["configFrom"][RULES].append(
        {"rule": f"!self.contains('{NUMBER}')", "message": ONE_CONFIG}
    )
    return schema


def _forbid(name: str, message: str) -> dict[str, str]:
    return {"rule": f"!has(self.{name})", "message": message, "fieldPath": f".{name}"}


def filled(text: str, crd: Mapping[str, Any]) -> str:
    """Return the series CRD with its template regenerated."""
    head, _, rest = text.partition(BEGIN + "\n")
    indent = " " * (len(head) - len(head.rstrip(" ")))
    _, _, tail = rest.partition(indent + END)
    block = yaml.safe_dump(
        {"template": template(crd)}, sort_keys=False, width=110, allow_unicode=True
    )
    lines = "".join(indent + line + "\n" for line in block.splitlines())
    return f"{head}{BEGIN}\n{lines}{indent}{END}{tail}"


def write() -> None:
    """Update the series CRD, and the chart's copies of both CRDs."""
    SERIES.write_text(filled(SERIES.read_text(), yaml.safe_load(ROUNDS.read_text())))
    for crd in (ROUNDS, SERIES):
        shutil.copyfile(crd, CHART_FILES / crd.name)
