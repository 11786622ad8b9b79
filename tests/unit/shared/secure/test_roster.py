"""The roster, identities, object keys and the context."""

import json
import subprocess
import sys
from dataclasses import replace

import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from support import mutations
from support.secure_kit import identity_of, make_roster

from gradsharding._shared.secure.context import context_digest
from gradsharding._shared.secure.identity import Identity, is_signed
from gradsharding._shared.secure.phases import Phase, message_key, published_key
from gradsharding._shared.secure.roster import (
    Roster,
    RosterMember,
    default_threshold,
    normalize_fingerprint,
)
from gradsharding.errors import ResourceError

ROSTER = make_roster(["a", "b", "c", "d", "e", "f"], threshold=5)
FIRST, *OTHERS = ROSTER.members
NEW_KEY = identity_of("new").public_key


def with_first(**changes):
    return {"members": (replace(FIRST, **changes), *OTHERS)}


@pytest.mark.parametrize(("members", "threshold"), [(3, 3), (4, 3), (6, 5), (10, 7), (100, 67)])
def test_default_threshold_is_above_two_thirds(members, threshold):
    assert default_threshold(members) == make_roster(members).threshold == threshold


@pytest.mark.parametrize(
    ("changes", "named"),
    [
        ({"threshold": 3}, "threshold.* 4 to 6.*not 3"),
        ({"threshold": 7}, "threshold.*not 7"),
        ({"threshold": 5.0}, "threshold.*not 5.0"),
        ({"members": ROSTER.members[:3], "threshold": 2}, "threshold.*not 2"),
        ({"members": ROSTER.members[:2], "threshold": 2}, "members.*not 2"),
        ({"members": (*make_roster(100).members, FIRST), "threshold": 90}, "members.*not 101"),
        (with_first(name="b"), "repeats the name b"),
        (with_first(public_key=OTHERS[0].public_key), "repeats the key ed25519:"),
        ({"id": ""}, "id.*not ''"),
        *(({"range": v}, f"range.*not {v}") for v in (0, -1, float("inf"), float("nan"))),
    ],
)
def test_unsafe_roster_is_rejected(changes, named):
    with pytest.raises(ResourceError, match=named):
        replace(ROSTER, **changes)


@pytest.mark.parametrize("weight", [0, -1, 2**31, 1.5, True])
def test_invalid_weight_is_rejected(weight):
    with pytest.raises(ResourceError, match=f"weight of a.*not {weight}"):
        replace(FIRST, weight=weight)


def test_key_has_only_one_spelling():
    same_bytes = NEW_KEY[:-2] + chr(ord(NEW_KEY[-2]) + 1) + "="
    for text in same_bytes, NEW_KEY[:-1], NEW_KEY + "\n", NEW_KEY.removeprefix("ed25519:"):
        with pytest.raises(ResourceError, match="publicKey of a"):
            RosterMember("a", text)


@pytest.mark.parametrize(
    ("changes", "described"),
    [
        ({"id": "other"}, [f"the id changed from {ROSTER.id} to other"]),
        ({"threshold": 4}, ["the threshold changed from 5 to 4"]),
        ({"range": 2}, ["the range changed from 8.0 to 2.0"]),
        (with_first(weight=9), ["the weight of a changed from 1 to 9"]),
        (
            with_first(public_key=NEW_KEY),
            [f"the public key of a changed from {FIRST.public_key} to {NEW_KEY}"],
        ),
        (
            with_first(name="z"),
            ["a was removed", f"z was added with weight 1 and key {FIRST.public_key}"],
        ),
    ],
)
def test_every_change_alters_the_fingerprint_and_is_described(changes, described):
    changed = replace(ROSTER, **changes)
    assert changed.fingerprint != ROSTER.fingerprint
    assert changed.changes_since(ROSTER) == described


def test_order_and_spelling_do_not_alter_the_fingerprint():
    same = replace(ROSTER, members=ROSTER.members[::-1], range=8)
    assert (same.fingerprint, same.changes_since(ROSTER)) == (ROSTER.fingerprint, [])
    assert Roster.from_document(json.loads(json.dumps(same.to_document()))) == ROSTER


def test_fingerprint_is_read_with_separators():
    spaced = ROSTER.digest.hex(":", 2).upper()
    assert normalize_fingerprint(f" SHA256:{spaced}\n") == ROSTER.fingerprint


@pytest.mark.parametrize("mark", ["\ufeff", "\udcff\udcfe"])
def test_fingerprint_is_read_after_a_byte_order_mark(mark):
    assert normalize_fingerprint(f"{mark}{ROSTER.fingerprint}\r\n") == ROSTER.fingerprint


@pytest.mark.parametrize("text", ["", ROSTER.fingerprint[:-1], "g" * 64, "٣" * 64])
def test_partial_fingerprint_is_rejected(text):
    with pytest.raises(ResourceError, match="64 hexadecimal"):
        normalize_fingerprint(text)


def test_damaged_roster_is_rejected_or_has_another_fingerprint():
    document = ROSTER.to_document()
    for path in mutations.paths(document):
        for value in mutations.VALUES:
            damaged = json.loads(mutations.mutated(json.dumps(document), path, value))
            try:
                parsed = Roster.from_document(damaged)
            except ResourceError:
                continue
            damaged["members"].sort(key=lambda member: member["name"])
            assert parsed.to_document() == damaged
            assert (parsed.fingerprint == ROSTER.fingerprint) == (damaged == document)


def test_identity_survives_its_file():
    identity = Identity.generate()
    signature = Identity.from_pem(identity.to_pem()).sign(b"text")
    assert is_signed(identity.public_key, signature, b"text")
    assert not is_signed(identity.public_key, signature, b"other")
    assert not is_signed(NEW_KEY, signature, b"text")
    assert repr(identity) == f"Identity({identity.public_key})"


def pem_of(key, encryption):
    return key.private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, encryption
    )


@pytest.mark.parametrize(
    "pem",
    [
        b"",
        NEW_KEY.encode(),
        identity_of("a").to_pem()[:-30],
        pem_of(X25519PrivateKey.generate(), serialization.NoEncryption()),
        pem_of(Ed25519PrivateKey.generate(), serialization.BestAvailableEncryption(b"password")),
    ],
    ids=["empty", "public", "truncated", "X25519", "encrypted"],
)
def test_other_file_is_no_identity(pem):
    with pytest.raises(ResourceError, match="Ed25519") as raised:
        Identity.from_pem(pem)
    assert raised.value.__context__ is None  # the library's error may quote the file


def test_damaged_identity_is_rejected_without_being_quoted():
    pem = identity_of("a").to_pem()
    errors = set()
    for index in range(len(pem)):
        for byte in b"A", b"\xff", b"":
            try:
                Identity.from_pem(pem[:index] + byte + pem[index + 1 :])
            except ResourceError as error:
                errors.add(str(error))
    assert len(errors) == 1


def test_member_cannot_write_a_published_key():
    names = [phase.lower() for phase in Phase]
    keys = [message_key("r/", phase, name) for phase in Phase for name in names]
    keys += [published_key("r/", phase) for phase in Phase]
    assert len(set(keys)) == len(keys)
    assert message_key("r/", Phase.KEYS, "a") == "r/.secure/keys/a.json"
    assert message_key("r/", Phase.UPDATE, "a") == "r/a.safetensors"
    assert published_key("r/", Phase.UPDATE) == "r/.secure/update.json"


def test_context_covers_every_argument():
    w, b = ("w", "Delta", (2, 3), 4), ("b", "Delta", (2, 3), 4)
    told = {
        "model_sha256": "m",
        "config": {"x": "1", "y": "2"},
        "content": "Deltas",
        "tensors": [w, b],
    }
    changes = [
        {},
        {"model_sha256": "n"},
        {"config": {"x": "2", "y": "1"}},
        {"content": "Weights"},
        {"tensors": [w]},
        {"tensors": [b, w]},
        {"tensors": [("frozen", "Delta", (2, 3), 4), b]},
        {"tensors": [("w", "Statistic", (2, 3), 4), b]},
        {"tensors": [("w", "Delta", (3, 2), 4), b]},
        {"tensors": [("w", "Delta", (2, 3), 8), b]},
    ]
    assert len({context_digest(**told | change) for change in changes}) == len(changes)
    assert context_digest(**told | {"config": {"y": "2", "x": "1"}}) == context_digest(**told)


def test_plain_rounds_can_read_rosters_without_cryptography():
    modules = ", ".join(
        f"gradsharding._shared.secure.{name}" for name in ("roster", "phases", "context")
    )
    code = f"import sys, {modules}; print({{'cryptography', 'numpy'}} & set(sys.modules))"
    assert subprocess.check_output([sys.executable, "-c", code], text=True) == "set()\n"
