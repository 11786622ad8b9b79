"""Generate docs/reference/round.md and docs/reference/series.md from the CRDs."""

import re
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import yaml

ROOT = Path(__file__).resolve().parent.parent
PAGES = {"reference/round.md": "aggregationrounds", "reference/series.md": "aggregationseries"}
TEMPLATE = "spec.template"
SECURE = "spec.secureAggregation"
RULES = "x-kubernetes-validations"
MAX_INLINE_FIELDS = 3
STANDARD_FIELDS = {
    "conditions": "Standard Kubernetes [conditions](conditions.md).",
    "warnings": "The `code` and `message` of each [warning](warnings.md).",
}
"""Fields that both kinds have, and that another page describes."""

HEADER = """# {kind}

<!-- Generated from crds/{plural}.yaml by `make generate`. Do not edit. -->

{description}

Use `apiVersion: {group}/{version}` and `kind: {kind}`; the short name is `{short}`.
`gradsharding plan` and the API server also validate names, keys and combinations of fields, and explain each violation.
The [glossary](../concepts/glossary.md) defines the terms.
"""

Schema = Mapping[str, Any]


def read(plural: str) -> Any:
    """Load a CRD."""
    return yaml.safe_load((ROOT / "crds" / f"{plural}.yaml").read_text())


def root_schema(crd: Schema) -> Any:
    """Return the schema of a CRD's only version."""
    (version,) = crd["spec"]["versions"]
    return version["schema"]["openAPIV3Schema"]


def reference(crd: Schema) -> str:
    """Render the page for a CRD."""
    spec, root = crd["spec"], root_schema(crd)
    (version,) = spec["versions"]
    names = spec["names"]
    lines = [
        HEADER.format(
            description=root["description"],
            group=spec["group"],
            version=version["name"],
            kind=names["kind"],
            plural=names["plural"],
            short=names["shortNames"][0],
        )
    ]
    lines += [f"{rule['message']}.\n" for rule in root.get(RULES, ())]
    lines += section("spec", root["properties"]["spec"])
    lines += section("status", root["properties"]["status"])
    return "\n".join(lines).rstrip() + "\n"


def section(path: str, schema: Schema) -> Iterator[str]:
    """Render an object. Each object directly under ``spec`` gets a section of its own."""
    yield f"## {path}\n"
    yield f"{describe(path.rpartition('.')[2], schema)}\n"
    if path == TEMPLATE:
        yield "It has the [fields of a round](round.md#spec), with [some exceptions](series-behavior.md#the-template).\n"
        return
    if path == SECURE and "round" in schema["properties"]:
        yield from secure_round(schema)
        return
    sections = {
        name: field
        for name, field in schema["properties"].items()
        if path == "spec" and len(field.get("properties", ())) > MAX_INLINE_FIELDS
    }
    for name, field in schema["properties"].items():
        if name not in sections:
            yield from items(name, field, name in schema.get("required", ()))
    yield ""
    if limits := numeric_rules(path, schema):
        yield from ("Limits:\n", *limits, "")
    for name, field in sections.items():
        yield from section(f"{path}.{name}", field)


def secure_round(schema: Schema) -> Iterator[str]:
    """Render only the fields that a round has beyond those that its series passes on."""
    series_spec = root_schema(read("aggregationseries"))["properties"]["spec"]
    shared = series_spec["properties"]["secureAggregation"]["properties"]
    yield "It has the [series' fields](series.md#specsecureaggregation), and these:\n"
    for name, field in schema["properties"].items():
        if name not in shared:
            yield from items(name, field, name in schema["required"])
    yield ""


def numeric_rules(path: str, schema: Schema) -> list[str]:
    """Render the rules that bound a number. The others only reject what makes no sense."""
    rules = [
        (rule.get("fieldPath", "").lstrip(".") or path, rule) for rule in schema.get(RULES, ())
    ]
    for name, field in schema["properties"].items():
        if field["type"] in ("number", "integer"):
            rules += [(name, rule) for rule in field.get(RULES, ())]
    return sorted(
        f"- `{name}` {escape(rule['message'])}."
        for name, rule in rules
        if re.search(r" \d", rule["message"])
    )


def items(path: str, field: Schema, required: bool) -> Iterator[str]:
    """Render a field as a list item, followed by its own fields."""
    if path in STANDARD_FIELDS:
        yield f"- `{path}`: {STANDARD_FIELDS[path]}"
        return
    name = path.rpartition(".")[2]
    traits = [] if "properties" in field else [type_of(field)]
    if required:
        traits.append("required")
    suffix = f" ({'; '.join(traits)})" if traits else ""
    yield f"- `{path}`{suffix}: {describe(name, field)}"
    for child, schema in field.get("properties", {}).items():
        yield from items(f"{path}.{child}", schema, child in field.get("required", ()))


def describe(name: str, field: Schema) -> str:
    """Return a description without the field's name, with which Kubernetes starts it."""
    text = re.sub(rf"^{name} (is )?", "", field["description"])
    # A default is either a whole clause or a value.
    text = text.replace("Unset means that", "By default,")
    text = text.replace("Unset means", "Default:")
    return escape(text[0].upper() + text[1:])


def type_of(field: Schema) -> str:
    """Render a field's type, with its bounds or allowed values."""
    if "enum" in field:
        return ", ".join(f"`{choice}`" for choice in field["enum"])
    if "minimum" in field and "maximum" in field:
        return f"{field['type']}, {field['minimum']} to {field['maximum']}"
    return str(field.get("format", "string") if field["type"] == "string" else field["type"])


def escape(text: str) -> str:
    """Escape plain text for a Markdown paragraph."""
    return text.replace("<", "&lt;").replace("\n", " ").strip()


def write() -> None:
    """Write the pages."""
    for page, plural in PAGES.items():
        (ROOT / "docs" / page).write_text(reference(read(plural)))
