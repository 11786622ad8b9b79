"""Check the commands with which the pages install the project and start a store."""

import re
import subprocess

import pytest
from support.doc_pages import PAGES, ROOT

WAITS = [
    pytest.param(line, id=str(page.relative_to(ROOT)))
    for page in PAGES
    for line in re.findall(r"(?m)^until .*store\.env.*$", page.read_text())
]


def test_pages_wait_for_a_store():
    assert "docs/quickstart.md" in [wait.id for wait in WAITS]


@pytest.mark.parametrize("wait", WAITS)
def test_wait_ends_if_the_store_cannot_start(wait, tmp_path):
    script = f"false > store.env & store=$!; wait\n{wait}"
    done = subprocess.run(
        ["bash", "-c", script], cwd=tmp_path, capture_output=True, timeout=60, check=False
    )
    assert b"kill" in done.stderr


def test_no_page_or_message_installs_the_project_by_name():
    """The project is not on PyPI, where anyone could publish a package with its name."""
    by_name = re.compile(r"pip install .*\bgradsharding(\\*\[|['\"\s]*$)", re.MULTILINE)
    files = [*PAGES, *(ROOT / "operator" / "gradsharding").rglob("*.py")]
    assert [file for file in files if by_name.search(file.read_text())] == []
