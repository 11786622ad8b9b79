"""Check the warnings page against the codes."""

import re
from pathlib import Path

from gradsharding.errors.reason import WarningCode

PAGE = Path(__file__).parents[2] / "docs" / "reference" / "warnings.md"


def test_every_code_has_a_meaning_and_a_fix():
    codes = PAGE.read_text().partition("## Codes")[2]
    listed = re.findall(r"(?m)^\| `(\w+)` \| [^|]+ \| [^|]+ \|$", codes)
    assert sorted(listed) == sorted(WarningCode)
