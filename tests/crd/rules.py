"""Read the CEL rules of the CRDs, so that tests need not repeat their messages."""

from functools import cache

import yaml
from crd.place import CRDS

RULES = "x-kubernetes-validations"


@cache
def read_schema(plural):
    crd = yaml.safe_load((CRDS / f"{plural}.yaml").read_text())
    return crd["spec"]["versions"][0]["schema"]["openAPIV3Schema"]


def rules_by_field(schema, path=""):
    """Yield each rule with the path that the API server reports for it."""
    for rule in schema.get(RULES, ()):
        yield (path + rule.get("fieldPath", "")).lstrip("."), rule
    for name, field in schema.get("properties", {}).items():
        yield from rules_by_field(field, f"{path}.{name}")
    if "items" in schema:
        yield from rules_by_field(schema["items"], f"{path}[0]")


def immutability_message(plural):
    """Return the message of the rules that reject changes to the spec."""
    rules = read_schema(plural)["properties"]["spec"][RULES]
    # These can change, although their rules compare with the old object too.
    mutable = (".members", ".discardedRounds", ".rounds")
    (message,) = {
        rule["message"]
        for rule in rules
        if "oldSelf" in rule["rule"] and rule.get("fieldPath") not in mutable
    }
    return message
