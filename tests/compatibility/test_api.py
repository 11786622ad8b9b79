"""The interface of this tree is a superset of the interface of every release."""

import json
import subprocess
import sys

import pytest
from compatibility.frozen import HERE, RELEASES, ROOT, api_of
from compatibility.superset import breaks

# Differences between the releases themselves, as prefixes of the reported lines. Never add one to
# make a change pass.
EXCEPTIONS = {
    "c209f8a": (
        # a93e1ec inserted `gets`; both positional orders cannot hold. Keywords work for both.
        "/python/gradsharding_reducer.task/ReduceResult/constructor/parameters:",
        # Internal in c209f8a; public since the extension recipes of a93e1ec.
        "/python/gradsharding_reducer.reduce/",
        # a93e1ec resolves the default when the command runs.
        "/commands/gradsharding lambda deploy/options/--python/default:",
    ),
}


@pytest.fixture(scope="module")
def interface(tmp_path_factory):
    """This tree's interface, for every name of any release. Describing it parses all the source."""
    members = {}
    variables = set()
    for api in map(api_of, RELEASES):
        variables.update(api.get("environment", ()))
        for module, names in api["python"].items():
            members.setdefault(module, {}).update(names)
    snapshot = tmp_path_factory.mktemp("api") / "api.json"
    snapshot.write_text(json.dumps({"python": members, "environment": sorted(variables)}))
    described = subprocess.run(
        [sys.executable, HERE / "surface.py", ROOT, snapshot], capture_output=True, text=True
    )
    assert described.returncode == 0, described.stderr
    return json.loads(described.stdout)


@pytest.mark.parametrize("release", RELEASES)
def test_interface_is_superset_of_release(release, interface):
    found = breaks(api_of(release), interface)
    unexpected = [line for line in found if not line.startswith(EXCEPTIONS.get(release, ()))]
    assert not unexpected, "\n".join(unexpected)
