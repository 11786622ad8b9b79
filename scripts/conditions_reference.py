"""Generate the reason lists in docs/reference from ``gradsharding.errors.reason``.

The text around the lists is written by hand.
"""

import re
from pathlib import Path

from gradsharding.errors.reason import Group, Reason, Row

DOCS = Path(__file__).resolve().parent.parent / "docs"
PAGES = (DOCS / "reference/conditions.md", DOCS / "reference/manifest.md")

LIST = re.compile(r"(<!-- reasons: (\w+) -->\n).*?(<!-- end of reasons -->\n)", re.DOTALL)
REFERS_TO_MESSAGE = re.compile(
    r"(See|Fix|Run|Pass|Grant) the [\w ]+ in the message\.|See [\w' ]+ in the message\."
)


def groups(page: str) -> list[Group]:
    """Return the groups that have a list on the page, in order."""
    return [Group[name.upper()] for _, name, _ in LIST.findall(page)]


def filled(page: str) -> str:
    """Return the page with its lists regenerated."""
    # MkDocs needs blank lines between a list and the comments around it.
    return LIST.sub(
        lambda match: f"{match[1]}\n{listing(Group[match[2].upper()])}\n{match[3]}", page
    )


def listing(group: Group) -> str:
    """Render a group's reasons in definition order."""
    return "".join(
        _item(reason, row) for reason in Reason for row in reason.rows if row.group is group
    )


def _item(reason: Reason, row: Row) -> str:
    where = f" ({row.where})" if row.where else ""
    # A remedy that only refers to the message tells its reader nothing new.
    remedy = "" if REFERS_TO_MESSAGE.fullmatch(row.remedy) else row.remedy
    return f"- `{reason}`{where}: {row.meaning} {remedy}".rstrip() + "\n"


def write() -> None:
    """Update the pages."""
    for page in PAGES:
        page.write_text(filled(page.read_text()))
