"""The platform registry: consistent names, light imports and errors for unknown names."""

import ast
import json
import re
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import pytest
import yaml
from support.round_kit import manifest, spec

from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import Participant
from gradsharding._coordinator.planning.planner import PlanRequest, first_plan
from gradsharding._coordinator.platforms.base import PlatformHost
from gradsharding._coordinator.platforms.knative.service import PodSettings
from gradsharding._coordinator.platforms.registry import BUILDERS, build_platform, pricing_of
from gradsharding.api import platforms
from gradsharding.api.platforms import Capabilities, Declaration
from gradsharding.api.spec import parse_round
from gradsharding.cli import main
from gradsharding.errors import ResourceError, RoundFailed
from gradsharding.kube.runtime.settings import Settings
from gradsharding.kube.wiring import choose_platform
from gradsharding_reducer.task import Extent

ROOT = Path(__file__).parents[4]
UNKNOWN_PLATFORM = r"spec\.function\.platform.*Knative.*Lambda.*'Knativ'.*Knative"
"""The error names the field, the valid values, the offending value and a suggestion."""


def unknown():
    """Return a spec with an unknown platform, bypassing the parser."""
    known = spec()
    return replace(known, function=replace(known.function, platform="Knativ"))


def test_every_declared_platform_has_builder():
    assert set(BUILDERS) == set(platforms.PLATFORMS)
    assert all(name == declared.name for name, declared in platforms.PLATFORMS.items())


def test_crd_lists_same_platforms():
    crd = yaml.safe_load((ROOT / "crds/aggregationrounds.yaml").read_text())
    (version,) = crd["spec"]["versions"]
    function = version["schema"]["openAPIV3Schema"]["properties"]["spec"]["properties"]["function"][
        "properties"
    ]
    assert tuple(function["platform"]["enum"]) == platforms.in_resources()
    owned = {declared.section for declared in platforms.PLATFORMS.values()} - {None}
    assert owned <= set(function)


def test_platform_names_are_compared_in_one_module():
    names = {
        word
        for declared in platforms.PLATFORMS.values()
        for word in (declared.name, declared.label)
    }
    package = ROOT / "operator/gradsharding"
    found = [
        f"{path.relative_to(package)}:{node.lineno}"
        for path in package.rglob("*.py")
        if path != package / "api/platforms.py"
        for node in ast.walk(ast.parse(path.read_text()))
        if isinstance(node, ast.Compare | ast.MatchValue)
        for word in ast.walk(node)
        if isinstance(word, ast.Constant) and word.value in names
    ]
    assert found == []


def test_only_billing_platforms_have_pricing():
    assert pricing_of("Lambda") is not None
    assert pricing_of("Knative") is None
    with pytest.raises(RoundFailed, match=UNKNOWN_PLATFORM):
        pricing_of("Knativ")


def test_registry_imports_no_cloud_sdk():
    code = "import sys, gradsharding._coordinator.platforms.registry; print(*{name.partition('.')[0] for name in sys.modules})"
    done = subprocess.run([sys.executable, "-c", code], check=True, capture_output=True, text=True)
    assert not {"aiohttp", "boto3", "botocore", "kubernetes", "minio", "numpy", "yaml"} & set(
        done.stdout.split()
    )


def test_parser_rejects_unknown_platform():
    with pytest.raises(ResourceError, match=UNKNOWN_PLATFORM):
        parse_round(manifest(function_platform="Knativ"))


def test_planner_rejects_unknown_platform():
    layout = TensorLayout.of([("w", "F32", (10,))])
    participants = [Participant("a.safetensors", "etag", None, 1, (Extent(0, 40, 0, 100),))]
    with pytest.raises(RoundFailed, match=UNKNOWN_PLATFORM) as caught:
        first_plan(unknown(), PlanRequest("uid", layout, participants))
    assert caught.value.reason == "InvalidSpec"


def test_registry_rejects_unknown_platform():
    with pytest.raises(RoundFailed, match=UNKNOWN_PLATFORM) as caught:
        build_platform(unknown(), PlatformHost())
    assert caught.value.reason == "InvalidSpec"


def test_operator_rejects_unknown_platform():
    platform = choose_platform(None, Settings(PodSettings("image")))
    with pytest.raises(RoundFailed, match=UNKNOWN_PLATFORM) as caught:
        platform(unknown(), "namespace", {})
    assert caught.value.reason == "InvalidSpec"


def test_cli_rejects_unknown_platform(tmp_path, capsys):
    file = tmp_path / "round.yaml"
    file.write_text(json.dumps(manifest(function_platform="Knativ")))
    assert main(["run", str(file)]) == 2
    assert re.search(UNKNOWN_PLATFORM, " ".join(capsys.readouterr().err.split()))


def test_knative_requires_operator():
    with pytest.raises(RoundFailed, match="operator") as caught:
        build_platform(spec(), PlatformHost())
    assert caught.value.reason == "PlatformUnavailable"


@pytest.fixture
def narrow(monkeypatch):
    """A platform with narrower bounds than the schema's."""
    capabilities = Capabilities(
        range(200, 300 + 1), range(20, 30 + 1), startup_seconds=1.0, task_bytes=1 << 20
    )
    monkeypatch.setitem(platforms.PLATFORMS, "Narrow", Declaration("Narrow", capabilities))


@pytest.mark.parametrize(
    ("name", "value", "limit"),
    [
        ("memoryMiB", 199, 200),
        ("memoryMiB", 301, 300),
        ("timeoutSeconds", 19, 20),
        ("timeoutSeconds", 31, 30),
    ],
)
@pytest.mark.usefixtures("narrow")
def test_parser_enforces_platform_limits(name, value, limit):
    given = {"platform": "Narrow", "memoryMiB": 256, "timeoutSeconds": 25}
    assert parse_round(manifest(function=given)).function.platform == "Narrow"
    with pytest.raises(
        ResourceError, match=rf"^spec\.function\.{name} .* {limit} .*Narrow.* {value}$"
    ):
        parse_round(manifest(function=given | {name: value}))


@pytest.mark.usefixtures("narrow")
def test_parser_rejects_section_of_other_platform():
    given = {
        "platform": "Narrow",
        "memoryMiB": 256,
        "timeoutSeconds": 25,
        "lambda": {"functionName": "f"},
    }
    with pytest.raises(ResourceError, match=r"^spec\.function\.lambda .*Lambda.*Narrow"):
        parse_round(manifest(function=given))


@pytest.mark.parametrize(("name", "value"), [("memoryMiB", 32_768), ("timeoutSeconds", 3600)])
def test_platform_may_allow_more_than_the_others(monkeypatch, name, value):
    capabilities = Capabilities(
        range(128, 32_768 + 1), range(10, 3600 + 1), startup_seconds=1.0, task_bytes=1 << 20
    )
    monkeypatch.setitem(platforms.PLATFORMS, "Wide", Declaration("Wide", capabilities))
    wide = parse_round(manifest(function={"platform": "Wide", name: value}))
    assert wide.function.platform == "Wide"
    with pytest.raises(ResourceError, match=rf"{name} .*Knative.* {value}$"):
        parse_round(manifest(function={"platform": "Knative", name: value}))
