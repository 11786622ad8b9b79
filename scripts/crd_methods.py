"""Rewrite the lists of method names in both CRDs from the registry.

A comment above a rule names a group of ``groups_of``. The rule's list is replaced by the methods of
that group, and so is the same list in its message::

    # methods: with parameter beta2
    - rule: "!has(self.beta2) || self.method in ['FedAdam', 'FedYogi']"
      message: applies only to FedAdam or FedYogi

The comment works above an enum too. Everything else in the files stays as it was written.
"""

import re
import textwrap
from pathlib import Path

import yaml

from gradsharding.api.fields import join_or
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.methods.base import AggregationMethod

ROOT = Path(__file__).resolve().parent.parent
CRDS = (ROOT / "crds" / "aggregationrounds.yaml", ROOT / "crds" / "aggregationseries.yaml")
WIDTH = 120

_MARKED_ENTRY = re.compile(
    r"^(?P<comment>(?P<indent> +)# methods: (?P<group>.+)\n)"
    r"(?P<entry>.+\n(?:(?P=indent) .+\n)*)",  # one line, and those indented below it
    re.MULTILINE,
)
_CEL_LIST = re.compile(r"(?<=\.method in )\[.+?\]")


def groups_of(method: AggregationMethod) -> set[str]:
    """Return the groups that a method belongs to, by its declared properties."""
    membership = {
        "all": True,
        "that need a base": method.needs_base,
        "that take no base": not method.takes_base,
        "that keep state": bool(method.vectors),
        "that take no weights": not method.takes_weights,
        "that need every update": method.needs_everyone,
        "that take clipping": method.takes_clipping,
        "that select updates": method.chooses,
        "that average all updates": method.takes_clipping and not method.chooses,
        "that average selected updates": method.takes_clipping and method.chooses,
        f"with at most {method.most_updates} updates": method.most_updates is not None,
    }
    floors = method.floors(method.completed({}))
    return {
        *(group for group, belongs in membership.items() if belongs),
        *(f"with parameter {parameter.name}" for parameter in method.parameters),
        *(f"with at least {floor.words} updates" for floor in floors),
    }


def filled(text: str) -> str:
    """Return a CRD with its lists regenerated. Raises ValueError for a comment that is wrong."""
    return _MARKED_ENTRY.sub(_regenerate, text)


def _regenerate(marked: re.Match[str]) -> str:
    group = marked["group"]
    names = [name for name, method in METHODS.items() if group in groups_of(method)]
    if not names:
        raise ValueError(f"'# methods: {group}' matches no method: name a group of groups_of")
    indent = marked["indent"]
    entry = yaml.safe_load(marked["entry"])
    if "enum" in entry:
        lines = _wrap(f"enum: [{', '.join(names)}]", indent, indent + "  ")
    else:
        lines = _rule_lines(_with_methods(entry[0], sorted(names)), indent)
    return marked["comment"] + "\n".join(lines) + "\n"


def _with_methods(rule: dict[str, str], names: list[str]) -> dict[str, str]:
    lists = _CEL_LIST.findall(rule["rule"])
    if len(lists) != 1:
        raise ValueError(f"a rule under '# methods:' needs one '.method in [...]': {rule['rule']}")
    previous = join_or(yaml.safe_load(lists[0]))
    return rule | {
        "rule": _CEL_LIST.sub(repr(names), rule["rule"]),
        "message": re.sub(rf"\b{previous}\b", join_or(names), rule["message"]),
    }


def _rule_lines(rule: dict[str, str], indent: str) -> list[str]:
    """Format a rule like the hand-written ones. PyYAML would double each quote of CEL."""
    text_indent = indent + "    "
    lines = [f"{indent}- rule: >-", *_cel_lines(rule["rule"], text_indent, ("||", "&&", ">="))]
    for key, value in rule.items():
        if key == "rule":
            continue
        line = f"{indent}  {key}: {value}"
        if len(line) <= WIDTH and not re.search("[:#']", value):
            lines.append(line)
        else:
            lines += [f"{indent}  {key}: >-", *_wrap(value, text_indent, text_indent)]
    return lines


def _cel_lines(expression: str, indent: str, operators: tuple[str, ...]) -> list[str]:
    """Wrap an expression before the first operator, and what is still too long before the next."""
    if not operators:
        return _wrap(expression, indent, indent)
    lines: list[str] = []
    for clause in re.split(f" (?={re.escape(operators[0])} )", expression):
        if lines and len(f"{lines[-1]} {clause}") <= WIDTH:
            lines[-1] += f" {clause}"
        else:
            lines += _cel_lines(clause, indent, operators[1:])
    return lines


def _wrap(text: str, first_indent: str, later_indent: str) -> list[str]:
    # YAML reads a line break as a space, so only a space may become one.
    return textwrap.wrap(
        text,
        WIDTH,
        initial_indent=first_indent,
        subsequent_indent=later_indent,
        break_long_words=False,
        break_on_hyphens=False,
    )


def write() -> None:
    """Update both CRDs."""
    for crd in CRDS:
        crd.write_text(filled(crd.read_text()))
