"""Check the release script, and the workflows' rules that actionlint does not cover."""

import os
import re
import shlex
import subprocess
import sys
from importlib.metadata import packages_distributions
from pathlib import Path

import pytest
import yaml
from packaging.utils import canonicalize_name
from support.other_systems import command as simulated

ROOT = Path(__file__).parents[3]
WORKFLOWS = {
    path.stem: yaml.safe_load(path.read_text()) for path in ROOT.glob(".github/workflows/*.yml")
}
PACKAGE, CHART = "reducer_image/gradsharding_reducer/__init__.py", "helm/gradsharding/Chart.yaml"
SITE_CHART = "helm/gradsharding-site/Chart.yaml"
FILES = {
    PACKAGE: '__version__ = "1.2.3"\n',
    CHART: 'apiVersion: v2\nversion: 1.2.3\nappVersion: "1.2.3"\n',
    SITE_CHART: "apiVersion: v2\nversion: 1.2.3\n",
    "CHANGELOG.md": "# Changelog\n\n## 1.2.3\n\n## 1.2.2\n",
}


def release(checkout, *arguments):
    """Run the script without installed packages, as the publishing jobs do."""
    command = [sys.executable, "-S", ROOT / "scripts/release.py", *arguments]
    done = subprocess.run(command, cwd=checkout, capture_output=True, text=True, check=False)
    assert "Traceback" not in done.stderr
    return done.returncode, done.stderr


@pytest.fixture
def checkout(tmp_path):
    for name, text in FILES.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    return tmp_path


def test_matching_tag_is_accepted(checkout):
    assert release(checkout, "check", "v1.2.3") == (0, "")


@pytest.mark.parametrize("tag", ["1.2.3", "v1.2", "v1.2.3-rc1", "v01.2.3", "v1.2.3\n"])
def test_invalid_tag_is_rejected(checkout, tag):
    status, error = release(checkout, "check", tag)
    assert (status, repr(tag) in error) == (1, True)


@pytest.mark.parametrize(
    ("file", "old", "new", "named"),
    [
        (PACKAGE, "1.2.3", "1.2.30", "1.2.30"),
        (CHART, "version: 1.2.3", "version: 1.2.4", "1.2.4"),
        (CHART, '"1.2.3"', '"1.2.2"', "appVersion"),
        (CHART, "appVersion", "other", "missing"),
        (SITE_CHART, "1.2.3", "1.2.4", "1.2.4"),
        ("CHANGELOG.md", "## 1.2.3", "## Unreleased\n\n## 1.2.3", "Unreleased"),
    ],
)
def test_version_mismatch_is_named(checkout, file, old, new, named):
    (checkout / file).write_text(FILES[file].replace(old, new))
    status, error = release(checkout, "check", "v1.2.3")
    (problem,) = error.splitlines()[1:]
    assert (status, file in problem, named in problem) == (1, True, True)


def test_published_chart_defaults_to_published_images(tmp_path):
    assert release(ROOT, "chart", "registry.example/team", tmp_path / "chart") == (0, "")
    images = WORKFLOWS["release"]["jobs"]["images"]["strategy"]["matrix"]["include"]
    built = {(one["file"], one.get("target")): one["image"] for one in images}
    operator = built["operator/Dockerfile", None]
    reducer = built["reducer_image/Dockerfile", "knative"]
    expected = yaml.safe_load((ROOT / "helm/gradsharding/values.yaml").read_text())
    expected["image"]["repository"] = f"registry.example/team/{operator}"
    expected["functions"]["image"]["repository"] = f"registry.example/team/{reducer}"
    assert yaml.safe_load((tmp_path / "chart/values.yaml").read_text()) == expected


def test_chart_rejects_invalid_registry(tmp_path):
    status, error = release(ROOT, "chart", "registry.example/Team", tmp_path / "chart")
    assert (status, "'registry.example/Team'" in error, list(tmp_path.iterdir())) == (1, True, [])


def test_chart_rejects_values_without_empty_repository(checkout):
    (checkout / "helm/gradsharding/values.yaml").write_text('image:\n  repository: ""\n')
    status, error = release(checkout, "chart", "registry.example", "chart")
    assert (status, "gradsharding-reducer" in error) == (1, True)


def test_readme_links_become_absolute(tmp_path):
    others = "[b](https://b.example) [c](#c)"
    (tmp_path / "README.md").write_text(f"[a](docs/a.md#x) ![d, e.](d.png) {others}")
    assert release(tmp_path, "readme", "https://a.example/v1", "https://raw.example/") == (0, "")
    links = "[a](https://a.example/v1/docs/a.md#x) ![d, e.](https://raw.example/d.png)"
    expected = f"{links} {others}"
    assert (tmp_path / "README.md").read_text() == expected


def test_only_publishing_jobs_have_write_permissions():
    granted = {
        (name, job_name, scope)
        for name, workflow in WORKFLOWS.items()
        for job_name, job in workflow["jobs"].items()
        for scope, level in job.get("permissions", workflow["permissions"]).items()
        if level == "write"
    }
    assert granted == {
        ("release", "images", "packages"),
        ("release", "chart", "packages"),
        ("release", "pypi", "id-token"),
    }


def test_release_pins_its_actions_by_commit():
    """Whoever can move an action's tag could otherwise publish in our name."""
    jobs = WORKFLOWS["release"]["jobs"].values()
    actions = [step["uses"] for job in jobs for step in job.get("steps", ()) if "uses" in step]
    assert actions
    assert [action for action in actions if not re.search(r"@[0-9a-f]{40}$", action)] == []


def test_workflow_scripts_interpolate_no_expressions():
    """Expressions are pasted into the script before the shell parses it. Use ``env`` instead."""
    jobs = [job for workflow in WORKFLOWS.values() for job in workflow["jobs"].values()]
    scripts = [step["run"] for job in jobs for step in job.get("steps", ()) if "run" in step]
    assert scripts
    assert [script for script in scripts if "${{" in script] == []


@pytest.mark.parametrize(("workflow", "job"), [("ci", "test"), ("nightly", "kind")])
def test_job_that_exports_an_earlier_release_has_the_history(workflow, job):
    steps = WORKFLOWS[workflow]["jobs"][job]["steps"]
    (step,) = (one for one in steps if one.get("uses", "").startswith("actions/checkout@"))
    assert step["with"]["fetch-depth"] == 0


def test_client_job_collects_on_windows_with_only_its_lock():
    """Import errors would otherwise first show in a job that blocks the release."""
    lock = (ROOT / "requirements/client.lock").read_text()
    installed = {"gradsharding", *re.findall(r"(?m)^([\w.-]+)==", lock)}
    absent = [
        module
        for module, owners in packages_distributions().items()
        if installed.isdisjoint(map(canonicalize_name, owners))
    ]
    _, *arguments = shlex.split(WORKFLOWS["ci"]["jobs"]["client"]["steps"][-1]["run"])
    arguments += ["--collect-only", "-qq", "--capture=sys", "-pno:cacheprovider"]
    arguments += ["-ppytest_asyncio.plugin", "-ppytest_timeout", "-pxdist.plugin"]
    program = (
        f"import sys; sys.modules.update(dict.fromkeys({absent}))\n"
        f"import pytest; sys.exit(pytest.main({arguments}))"
    )
    done = subprocess.run(
        simulated("win32", "-c", program),
        cwd=ROOT,
        env=os.environ | {"PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1"},
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == 0, done.stdout + done.stderr


def test_client_lock_has_the_versions_of_the_dev_lock():
    client, dev = (
        set(re.findall(r"(?m)^[\w.-]+==\S+", (ROOT / f"requirements/{name}.lock").read_text()))
        for name in ("client", "dev")
    )
    assert client
    assert client <= dev, "run: make lock"


def test_images_use_the_compiler_of_the_dev_lock():
    (pin,) = re.findall(r"(?m)^ziglang==\S+", (ROOT / "requirements/kernels.lock").read_text())
    assert f"\n{pin} " in (ROOT / "requirements/dev.lock").read_text()
