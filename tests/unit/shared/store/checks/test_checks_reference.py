"""The generated reference page of the store checks."""

import runpy
from pathlib import Path

from gradsharding._shared.store.checks import FACTS

SCRIPT = Path(__file__).parents[5] / "scripts/store_checks_reference.py"


def test_page_is_current_and_groups_every_check():
    script = runpy.run_path(str(SCRIPT))
    page = script["PAGE"].read_text(encoding="utf-8")
    assert page == script["render"](), "run: make generate"
    required, _, optional = page.partition("## Optional checks")
    for fact in FACTS:
        assert f"- `{fact.name}`: " in (optional if fact.without else required)
