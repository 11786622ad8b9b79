"""Generate the table in docs/reference/combinations.md by validating a series for each cell."""

from dataclasses import dataclass
from pathlib import Path
from typing import Any

from gradsharding._shared.secure.identity import Identity
from gradsharding.api.series import parse_series
from gradsharding.errors import ResourceError
from gradsharding_reducer.methods import METHODS, built_in

PAGE = Path(__file__).resolve().parent.parent / "docs/reference/combinations.md"
START = "<!-- Generated from the validator by `make generate`. -->\n"
END = "<!-- End of the generated table. -->\n"


@dataclass(frozen=True)
class Feature:
    """A row of the table, and the fields of a series' spec that turn it on, by their paths."""

    label: str
    fields: dict[str, Any]


_AGGREGATION = "template.aggregation"
_UNIFORM = {f"{_AGGREGATION}.weighting": "Uniform"}
_CLIPPING = {f"{_AGGREGATION}.clipping": {"maxNorm": 1}}
_FAIL = {f"{_AGGREGATION}.invalidUpdatePolicy": "Fail"}
_TRAINERS = [{"name": name} for name in ("north", "south", "east", "west")]
_EVALUATOR = {"name": "lab", "role": "Evaluator"}

COLUMNS = (
    Feature("`Int8`", {"compression": "Int8"}),
    Feature("`Int4`", {"compression": "Int4"}),
    Feature("`Int1`", {"compression": "Int1"}),
    Feature("Clipping", _CLIPPING),
    Feature("Noise", {**_CLIPPING, **_UNIFORM, f"{_AGGREGATION}.noise": {"multiplier": 1}}),
    Feature("Late updates", {"lateUpdates": {"maxStaleness": 1}}),
    Feature("Sampling", {"sampling": {"count": 3}}),
    Feature("Secure aggregation", {"secureAggregation": {"id": "0" * 32}}),
)
OTHER_ROWS = (
    Feature("Evaluation", {"evaluation": {}}),
    Feature("Evaluators", {"evaluation": {}, "members": [*_TRAINERS, _EVALUATOR]}),
    Feature(
        "`weighting: Explicit`",
        {f"{_AGGREGATION}.weighting": "Explicit", f"{_AGGREGATION}.weights": {"north": 1}},
    ),
    Feature("`maxWeightShare`", {f"{_AGGREGATION}.maxWeightShare": 0.5}),
    Feature("`invalidUpdatePolicy: Fail`", _FAIL),
    Feature("`onRoundFailure: Retry`", {"onRoundFailure": "Retry", "retries": 1}),
)


def _built_in_method(name: str) -> Feature:
    method = METHODS[name]
    fields = {f"{_AGGREGATION}.method": name}
    if not method.takes_weights:
        fields |= _UNIFORM
    if method.needs_everyone:
        fields |= _FAIL
    if method.vectors:
        fields["template.output.statePrefix"] = "{round}/state/"
    return Feature(f"`{name}`", fields)


def _custom_method(label: str, needs: list[str]) -> Feature:
    function = {"file": "own.py", "function": "own", "sha256": "0" * 64, "needs": needs}
    return Feature(label, {f"{_AGGREGATION}.method": "Custom", f"{_AGGREGATION}.custom": function})


def _validate(fields: dict[str, Any]) -> None:
    """Validate a plain series with these fields added. Raises ResourceError."""
    spec: dict[str, Any] = {
        "rounds": 2,
        "members": _TRAINERS,
        "initialModel": {"key": "initial.safetensors"},
        "pointer": {"bucket": "federation", "key": "latest.json"},
        "template": {
            "store": {"endpoint": "https://store.example"},
            "updates": {"bucket": "federation", "prefix": "{round}/updates/", "minCount": 3},
            "aggregation": {},
            "output": {"bucket": "federation", "key": "{round}/model.safetensors"},
        },
    }
    for path, value in fields.items():
        *parents, name = path.split(".")
        section = spec
        for parent in parents:
            section = section[parent]
        section[name] = value
    if "secureAggregation" in spec:
        spec["members"] = [
            {**member, "publicKey": Identity.generate().public_key} for member in spec["members"]
        ]
    parse_series(
        {
            "apiVersion": "gradsharding.dev/v1alpha1",
            "kind": "AggregationSeries",
            "metadata": {"name": "example"},
            "spec": spec,
        }
    )


def _cell(row: Feature, column: Feature) -> str:
    if row.fields.keys() == column.fields.keys():  # the same feature, or two values of one field
        return "-"
    try:
        _validate(column.fields | row.fields)
    except ResourceError:
        return "**No**"
    return "Yes"


def table_row(row: Feature) -> str:
    """Return a feature's line of the table. Raises ResourceError if it is invalid by itself."""
    _validate(row.fields)  # otherwise a mistake in this file would read as a row of "No"
    return _line([row.label, *(_cell(row, column) for column in COLUMNS)])


def _line(cells: list[str]) -> str:
    return f"| {' | '.join(cells)} |\n"


def filled(page: str) -> str:
    """Return the page with a current table."""
    rows = [
        *(_built_in_method(name) for name in built_in()),
        _custom_method("Custom method", []),
        _custom_method("Custom method with `gram`", ["gram"]),
        *COLUMNS,
        *OTHER_ROWS,
    ]
    head = ["Feature", *(column.label for column in COLUMNS)]
    table = _line(head) + _line(["---"] * len(head)) + "".join(map(table_row, rows))
    before, _ = page.split(START)
    _, after = page.split(END)
    return f"{before}{START}\n{table}\n{END}{after}"


def write() -> None:
    """Rewrite the table."""
    PAGE.write_text(filled(PAGE.read_text(encoding="utf-8")), encoding="utf-8")
