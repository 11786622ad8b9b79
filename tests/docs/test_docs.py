"""Check the links, tables and generated parts of the documentation against the code."""

import re
from functools import cache

import numpy as np
import pytest
import yaml
from support.doc_pages import DOCS, PAGES, ROOT, rows, text
from support.inline_platform import InlinePlatform
from support.memory_store import MemoryStore
from support.metrics import all_families
from support.offenders import assert_none, relative
from support.round_kit import document, make_round, run, tensors, upload
from support.scripts import script

from gradsharding._coordinator.rounds.collection.propose import SURPLUS
from gradsharding._coordinator.rounds.rules.revise import OVERLOADED, OVERWRITTEN, REMOVED, UNPINNED
from gradsharding._coordinator.rounds.state.progress import BAD_VALUE_DESCRIPTIONS
from gradsharding.errors.reason import Group, Reason
from gradsharding.formats import FORMATS, suffixes
from gradsharding.kube.runtime.settings import PREFIX, read_settings

CODE = ROOT / "operator" / "gradsharding"


def prose(page):
    """Return the page without its code blocks."""
    return re.sub(r"^```.*?^```", "", page.read_text(), flags=re.DOTALL | re.MULTILINE)


@cache
def anchors(page):
    """Return the anchors that GitHub generates for the page's headings."""
    headings = re.findall(r"^#+ +(.+?)\s*$", prose(page), re.MULTILINE)
    return {re.sub(r"[^\w\- ]", "", heading.lower()).replace(" ", "-") for heading in headings}


def in_backticks(page_text):
    return set(re.findall(r"`([^`\n]+)`", page_text))


# All pages


def broken_links(page):
    for link in re.findall(r"\]\(([^)\s]+)\)", prose(page)):
        if re.match(r"[a-z]+:", link):
            continue
        path, _, anchor = link.partition("#")
        target = (page.parent / path).resolve() if path else page
        if not target.exists():
            yield f"{link} does not exist"
        elif anchor and anchor not in anchors(target):
            yield f"{link}: no such heading"


def test_pages_are_found():
    assert {ROOT / "README.md", DOCS / "guides/cluster-federation.md"} <= set(PAGES)


def test_index_lists_every_page():
    links = re.findall(r"\]\(([^)#\s]+)", text("index.md"))
    listed = {(DOCS / link).resolve() for link in ["index.md", *links]}
    assert_none(relative(page) for page in DOCS.rglob("*.md") if page not in listed)


def test_links():
    assert_none(f"{relative(page)}: {link}" for page in PAGES for link in broken_links(page))


FOREIGN = re.compile(
    r"/(work|root|home)/|\b10\.99\.|\b(pypi\.org|pythonhosted\.org|proxy\.golang\.org|registry\.npmjs\.org|static\.crates\.io|"
    r"repo1?\.maven\.org|deb\.debian\.org)\b|--(extra-)?index-url|GOPROXY"
)


def test_no_local_paths_or_registry_hosts():
    assert_none(
        f"{relative(page)}: {found.group()}"
        for page in PAGES
        for found in FOREIGN.finditer(page.read_text())
    )


def test_python_blocks_compile():
    offenders = []
    for page in PAGES:
        for block in re.findall(r"(?ms)^```python\n(.*?)^```", page.read_text()):
            try:
                compile(block, "<block>", "exec")
            except SyntaxError as error:
                offenders.append(f"{relative(page)}: {error.msg}: {error.text!r}")
    assert_none(offenders)


def test_lists_and_tables_follow_a_blank_line():
    """MkDocs renders a list or table that directly follows a paragraph as plain text."""
    offenders = []
    for page in PAGES:
        if DOCS not in page.parents:
            continue
        for paragraph in prose(page).split("\n\n"):
            lines = [line for line in paragraph.splitlines() if line and line[0] not in "#<"]
            is_block = [bool(re.match(r"[-*] |\d+\. |\|", line)) for line in lines]
            if any(is_block) and not is_block[0]:
                offenders.append(f"{relative(page)}: after {lines[0]!r}")
    assert_none(offenders)


MAX_LINE = 200
# Like a table's rows, these pages give each option, field or reason one line.
GENERATED_LISTS = {
    DOCS / f"reference/{name}.md"
    for name in ("cli", "conditions", "round", "series", "store-checks")
}


def long_lines(page):
    without_targets = re.sub(r"!?\[([^\]]*)\]\([^)]*\)", r"\1", prose(page))
    lines = (line.strip() for line in without_targets.splitlines())
    return [line for line in lines if len(line) > MAX_LINE and not line.startswith("|")]


def test_lines_of_prose_are_short():
    """Write one sentence per line, and split a sentence that is still too long."""
    pages = [page for page in PAGES if page not in GENERATED_LISTS]
    assert_none(f"{relative(page)}: {line}" for page in pages for line in long_lines(page))


def test_pages_cited_by_code_exist():
    named = set()
    for file in [*CODE.rglob("*.py"), *(ROOT / "reducer_image").rglob("*.py")]:
        named |= set(re.findall(r"(?:docs|contributing)/[\w/-]+\.(?:md|json)", file.read_text()))
    assert named
    missing = {name for name in named if not (ROOT / name).exists()}
    assert not missing


# Generated content


CONDITIONS = script("conditions_reference")


CRD_REFERENCE, SERIES_CRD = script("crd_reference"), script("series_crd")


@pytest.mark.parametrize("page", CRD_REFERENCE.PAGES)
def test_crd_reference_is_current(page):
    made = CRD_REFERENCE.reference(CRD_REFERENCE.read(CRD_REFERENCE.PAGES[page]))
    assert text(page) == made, "run: make generate"


@pytest.mark.parametrize(
    ("description", "shown"),
    [
        ("size is a limit. Unset means 8.", "A limit. Default: 8."),
        ("size is a limit. Unset means that all count.", "A limit. By default, all count."),
    ],
)
def test_crd_reference_words_a_default(description, shown):
    assert CRD_REFERENCE.describe("size", {"description": description}) == shown


def test_series_template_matches_round_spec():
    documented = SERIES_CRD.SERIES.read_text()
    crd = yaml.safe_load(SERIES_CRD.ROUNDS.read_text())
    assert documented == SERIES_CRD.filled(documented, crd), "run: make generate"


@pytest.mark.parametrize("page", CONDITIONS.PAGES, ids=lambda page: page.name)
def test_reason_lists_are_current(page):
    documented = page.read_text()
    assert documented == CONDITIONS.filled(documented), "run: make generate"


# Hand-written content


def test_every_reason_is_used():
    code = "".join(file.read_text() for file in CODE.rglob("*.py") if file.name != "catalogue.py")
    given = set(re.findall(r"\bReason\.([A-Z_]+)\b", code))
    assert sorted(given) == sorted(Reason.__members__)


def test_every_group_of_reasons_has_one_list():
    pages = [group for page in CONDITIONS.PAGES for group in CONDITIONS.groups(page.read_text())]
    assert sorted(pages, key=list(Group).index) == list(Group)
    assert all(
        any(row.group is group for reason in Reason for row in reason.rows) for group in Group
    )


def test_every_format_suffix_is_listed():
    quoted = " or ".join(f"`{suffix}`" for suffix in FORMATS)
    for page in (
        "guides/clients.md",
        "guides/troubleshooting.md",
        "reference/limits.md",
        "reference/updates.md",
    ):
        assert quoted in text(page), page
    assert suffixes() in text("reference/round.md")
    assert suffixes() in (CODE / "cli/app.py").read_text()


def test_every_exclusion_is_listed():
    page = text("reference/conditions.md")
    for words in BAD_VALUE_DESCRIPTIONS.values():
        assert words in page
    for words in (REMOVED, OVERWRITTEN, UNPINNED, OVERLOADED, SURPLUS):
        assert f"`{words}`" in page


def test_every_metric_is_listed():
    registered = {}
    for family in all_families():
        registered[family.name + ("_total" if family.type == "counter" else "")] = family.type
    documented = {
        name.strip("`"): kind
        for name, kind, *_ in rows(
            text("reference/metrics.md"), "| Metric | Type | Labels | Description |"
        )
    }
    assert documented == registered


class RecordingEnvironment(dict):
    """Record the names of the environment variables that are read."""

    def __init__(self, *values):
        super().__init__(*values)
        self.names = set()

    def get(self, name, default=None):
        self.names.add(name)
        return super().get(name, default)


def test_every_setting_is_listed_with_its_default():
    image = {PREFIX + "REDUCER_IMAGE": "registry.example/reducer:1"}
    environment = RecordingEnvironment(image)
    unset = read_settings(environment)
    table = {
        name.strip("`"): default.strip("`")
        for name, default, _ in rows(
            text("reference/operator.md"), "| Variable | Default | Description |"
        )
    }
    assert table.keys() == environment.names
    assert table.pop(PREFIX + "REDUCER_IMAGE") == "required"
    assert read_settings(image | table) == unset


def manifest_fields(heading):
    """Return the field names in the table under a heading of the manifest page."""
    section = text("reference/manifest.md").partition(f"## {heading}\n")[2].partition("\n## ")[0]
    names = in_backticks(" ".join(re.findall(r"^\| (`.*?) \|", section, re.MULTILINE)))
    assert names, f"no fields under {heading}"
    return names


def test_every_field_of_a_manifest_is_listed():
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        for name in ("a.safetensors", "b.safetensors"):
            upload(bucket, name, tensors(seed=1))
        assert run(make_round(bucket, wait=False), InlinePlatform(store.origin)).succeeded
        manifest = document(bucket)
    assert manifest_fields("Fields") == manifest.keys()
    of_a_base = {"content", "base", "state_before", "state", "patch", "copied"}
    assert manifest_fields("Optional fields") == {
        "cost",
        "slices",
        "members",
        "absent",
        "secure",
        "prefixes",
        "config",
        "files",
        "ignored",
        "tensors",
        "max_weight_share",
        "metrics",
        "unchosen",
        "clipping",
        "noise",
        "buffers",
        "quantized",
        "warnings",
        "warned",
        *of_a_base,
    }
    assert manifest_fields("Participants") >= manifest["participants"][0].keys()
    assert manifest_fields("Attempts") == manifest["attempts"][0].keys()


def test_every_field_of_a_failed_round_is_listed():
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        for name in ("a.safetensors", "b.safetensors"):
            upload(bucket, name, {"w": np.full(9, np.nan, np.float32)})
        cost = {"usd_x86_64": 1, "usd_arm64": 1, "gb_seconds": 1}
        round_ = make_round(bucket, wait=False, price=lambda _document: cost)
        failed = run(round_, InlinePlatform(store.origin))
    assert not failed.succeeded
    listed = manifest_fields("Failed rounds")
    assert listed >= failed.document.keys() - manifest_fields("Fields")
    assert listed - {"drop"} <= failed.document.keys()
