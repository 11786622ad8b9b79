"""Check the commands with which the pages install the project and start a store."""

import re
import subprocess

from support.doc_pages import PAGES, ROOT
from support.install_commands import RECIPES, commands_of
from support.offenders import assert_none, relative


def test_waits_end_if_the_store_cannot_start(tmp_path):
    waits = [
        (relative(page), line)
        for page in PAGES
        for line in re.findall(r"(?m)^until .*store\.env.*$", page.read_text())
    ]
    assert "docs/quickstart.md" in dict(waits)
    assert_none(f"{page}: {wait}" for page, wait in waits if not notices_failure(wait, tmp_path))


def test_git_ignores_the_working_folders_of_the_pages():
    text = "\n".join(page.read_text() for page in PAGES)
    folders = {f"/{name}/" for name in re.findall(r"(?m)^mkdir (\w+) && cd ", text)}
    assert "/quickstart/" in folders
    assert_none(folders.difference((ROOT / ".gitignore").read_text().splitlines()))


def notices_failure(wait, folder):
    script = f"false > store.env & store=$!; wait\n{wait}"
    try:
        done = subprocess.run(
            ["bash", "-c", script], cwd=folder, capture_output=True, timeout=60, check=False
        )
    except subprocess.TimeoutExpired:
        return False
    return b"kill" in done.stderr


def test_every_install_command_is_tested():
    assert_none(f"{name} has no command" for name, recipe in RECIPES.items() if not recipe)
    tested = {arguments for recipe in RECIPES.values() for arguments in recipe}
    patterns = (
        "README.md",
        "contributing/*.md",
        "docs/*.md",
        "docs/guides/*.md",
        "examples/*/README.md",
    )
    assert_none(
        f"{relative(page)}: add {arguments} to tests/support/install_commands.py"
        for pattern in patterns
        for page in ROOT.glob(pattern)
        for arguments in commands_of(page)
        if arguments not in tested
    )


def test_no_page_or_message_installs_the_project_by_name():
    """The project is not on PyPI, where anyone could publish a package with its name."""
    by_name = re.compile(r"(?m)pip install (?!--no-index).*\bgradsharding(\\*\[|['\"\s]*$)")
    files = [*PAGES, *(ROOT / "operator" / "gradsharding").rglob("*.py")]
    assert_none(relative(file) for file in files if by_name.search(file.read_text()))
