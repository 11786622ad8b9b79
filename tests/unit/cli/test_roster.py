"""What ``roster`` says about a roster's protection, and about the model that it pins."""

import hashlib
import json
import time

import pytest
from crd.manifests import keyed
from support.access_world import World, series
from support.memory_store import MemoryStore
from support.series_kit import series as resource
from support.stepped_series import model_key
from support.unpinned_series import begin_unpinned

from gradsharding._shared.secure.model_digest import model_digest
from gradsharding.api.series import parse_series

CONFIG_HASH = hashlib.sha256(b"{}").hexdigest()
TENSORS = [("b", "F32", [4]), ("steps", "I64", [1]), ("w", "F32", [128, 256])]
DIGEST = model_digest({"config.json": CONFIG_HASH}, TENSORS)


@pytest.mark.parametrize(
    ("weight", "settings", "share", "warned"),
    [
        (1, {"threshold": 4, "modelDigest": DIGEST}, "25.0%", []),
        (3, {"threshold": 4, "modelDigest": DIGEST}, "50.0%", []),
        (3, {"threshold": 3, "modelDigest": DIGEST}, "60.0%", ["subtract", "site-0"]),
        (1, {"threshold": 3, "modelDigest": DIGEST}, "33.3%", ["subtract"]),
        (2**31 - 1, {"threshold": 4, "modelDigest": DIGEST}, "100.0%", ["site-0"]),
        (1, {"threshold": 4}, "25.0%", ["modelDigest"]),
    ],
)
def test_roster_warns_about_terms_that_only_look_safe(
    command, tmp_path, weight, settings, share, warned
):
    document = resource(members=keyed(4, weight=weight), secureAggregation={"id": "a", **settings})
    del document["spec"]["template"]["updates"]["maxCount"]
    file = tmp_path / "series.yaml"
    file.write_text(json.dumps(document))
    status, out, err = command("roster", str(file))
    assert status == 0, err
    assert share in out
    text = " ".join(out.split())
    # No terms rule out a cheating coordinator, so every roster states what a site needs.
    for words in ("isolating", "all 4 members", "no state between rounds", "differential privacy"):
        assert words in text
    assert ("repeating a round" in text) == ("subtract" in warned)
    assert ("different round numbers" in text) == ("modelDigest" in warned)
    for word, line in zip(warned, err.splitlines(), strict=True):
        assert line.startswith("warning")
        assert word in line


@pytest.fixture
def world():
    with MemoryStore() as store:
        world = World(store)
        world.clock.now = time.time()  # the command compares expiry times with the real clock
        yield world


def start(world, folder, **settings):
    """Open the first round, and return the spec and a member's invitation file."""
    document = resource(
        members=keyed(3),
        secureAggregation={"id": "a", **settings},
        initialModel={"key": model_key(0)},
    )
    document["spec"]["template"] = series().template
    spec = parse_series(document)
    begin_unpinned(world.bucket, spec)
    invitation = world.invite("site-0", spec)
    world.open(world.session(spec))
    file = folder / "site.json"
    file.write_text(json.dumps(invitation.to_document()))
    return spec, str(file)


def test_roster_lists_the_pinned_files_and_tensors(command, world, tmp_path):
    _, file = start(world, tmp_path, modelDigest=DIGEST)
    status, out, err = command("roster", "--urls", file, "--json")
    assert status == 0, err
    model = json.loads(out)["model"]
    assert model["digest"] == DIGEST
    assert model["config"] == [{"name": "config.json", "bytes": 2, "sha256": CONFIG_HASH}]
    assert sorted(tuple(tensor.values()) for tensor in model["tensors"]) == TENSORS
    _, out, _ = command("roster", "--urls", file)
    assert f"{CONFIG_HASH}  config.json  2 B" in out
    assert "32,772 values" in out
    assert command("download", "--urls", file, f"{tmp_path}/inspect/")[0] == 0
    assert (tmp_path / "inspect/config.json").read_bytes() == b"{}"


def test_roster_fails_and_shows_no_fingerprint_if_a_file_differs(command, world, tmp_path):
    spec, file = start(world, tmp_path, modelDigest=DIGEST)
    world.bucket.put("0/config.json", b"{ }")
    status, out, err = command("roster", "--urls", file)
    assert (status, DIGEST in err) == (2, True)
    assert hashlib.sha256(b"{ }").hexdigest() in out
    assert spec.roster.fingerprint not in out + err


def test_roster_prints_the_digest_that_an_old_roster_lacks(command, world, tmp_path):
    _, file = start(world, tmp_path)
    status, out, err = command("roster", "--urls", file)
    assert (status, f"modelDigest: {DIGEST}" in out, err.count("warning")) == (0, True, 1)


@pytest.mark.parametrize(("settings", "expected"), [({}, 0), ({"modelDigest": DIGEST}, 4)])
def test_unreadable_model_fails_only_a_roster_that_pins_it(
    command, world, tmp_path, settings, expected
):
    _, file = start(world, tmp_path, **settings)
    world.bucket.put(model_key(0), b"replaced")
    status, _, err = command("roster", "--urls", file)
    assert (status, "header" in err) == (expected, True)
