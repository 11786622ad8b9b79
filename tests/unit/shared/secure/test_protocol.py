"""Real sites with an honest coordinator: dropouts, faulty members and damaged input."""

import base64
import copy
import json
import random
import re

import numpy as np
import pytest
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from support import mutations
from support.secure_kit import MemoryRound, body_of, identity_of, make_roster, masked, signed

from gradsharding._shared.secure.phases import (
    MESSAGE_LIMIT,
    PUBLISHED_LIMIT,
    LeftOut,
    Phase,
    ProtocolError,
)
from gradsharding._shared.secure.shamir import SHARE_BYTES
from gradsharding._shared.secure.site import SiteRound
from gradsharding._shared.secure.transcript import SEALED_BYTES, Transcript

ROSTER = make_roster(["a", "b", "c", "d", "e"], threshold=3)
each_phase = pytest.mark.parametrize("phase", Phase)


def assert_masks_cancel(run, word=np.uint32):
    source = np.random.default_rng(0)
    updates = {name: source.integers(0, 1000, 9, word) for name in run.transcript.survivors}
    total = sum(masked(update, run.streams[name]) for name, update in updates.items())
    remaining = masked(np.zeros(9, word), run.transcript.streams())
    np.testing.assert_array_equal(total - remaining, sum(updates.values()))


@pytest.mark.parametrize("seed", range(30))
def test_dropouts_give_the_survivors_sum_or_a_clean_failure(seed):
    source = random.Random(seed)
    roster = make_roster(source.randint(3, 9))
    gone = source.sample(roster.names, source.randint(0, len(roster.names) - roster.threshold + 1))
    dropouts = {name: source.choice(list(Phase)) for name in gone}
    run = MemoryRound(roster, dropouts=dropouts)
    if len(roster.names) - len(gone) < roster.threshold:
        with pytest.raises(ProtocolError, match=f"below the threshold of {roster.threshold}"):
            run.run()
        return
    run.run()
    uploaded = [n for n in roster.names if dropouts.get(n) in (None, Phase.CONFIRM, Phase.REVEAL)]
    assert run.transcript.survivors == {name: f'"etag-{name}"' for name in uploaded}
    assert_masks_cancel(run, source.choice([np.uint32, np.uint64]))


def test_published_objects_alone_give_the_streams():
    run = MemoryRound(ROSTER, dropouts={"c": Phase.UPDATE, "a": Phase.REVEAL}).run()
    restarted = Transcript(ROSTER, 1)
    for phase in Phase:
        assert (restarted.phase, restarted.took_part(phase)) == (phase, ())
        with pytest.raises(ProtocolError, match=f"{phase} is open"):
            restarted.streams()
        restarted.add(run.published[phase])
    assert restarted.streams() == run.transcript.streams()
    assert len(restarted.streams()) == 4 * (1 + 1)
    assert (restarted.phase, restarted.expected) == (None, ())
    with pytest.raises(ProtocolError, match="no open phase"):
        restarted.add(run.published[Phase.REVEAL])


def test_largest_roster_fits_the_limits():
    roster = make_roster([f"{i:063}" for i in range(100)])
    transcript, source = Transcript(roster, 1), random.Random(0)
    for phase, size in zip(Phase, (96, 99 * SEALED_BYTES, 32, 0, 100 * SHARE_BYTES), strict=True):
        bodies = {
            n: bytes(size) if phase is Phase.UPDATE else source.randbytes(size)
            for n in roster.names
        }
        messages = {name: signed(transcript, name, body) for name, body in bodies.items()}
        etags = dict.fromkeys(messages, "e" * 200) if phase is Phase.UPDATE else None
        published = transcript.bundle(messages, etags)
        transcript.add(published)
        assert max(map(len, messages.values())) < MESSAGE_LIMIT / 2
        assert len(published) < PUBLISHED_LIMIT / 2


def test_no_stream_is_used_by_two_rounds_or_pairs():
    runs = [MemoryRound(ROSTER, number).run(Phase.CONFIRM) for number in (1, 1, 2)]
    keys = {s.key for run in runs for streams in run.streams.values() for s in streams}
    assert len(keys) == 3 * (5 + 10)


@pytest.mark.parametrize("phase", [Phase.KEYS, Phase.SHARES, Phase.UPDATE])
def test_late_site_is_left_out(phase):
    run = MemoryRound(ROSTER).run(phase)
    run.publish({name: message for name, message in run.write().items() if name != "b"})
    with pytest.raises(LeftOut, match=rf"{phase} of round 1 .* b$"):
        run.step("b", run.transcript.phase)
    assert_masks_cancel(run.run())


def test_late_confirmation_keeps_the_update_in_the_sum():
    run = MemoryRound(ROSTER).run(Phase.CONFIRM)
    run.publish({name: message for name, message in run.write().items() if name != "b"})
    assert run.step("b", Phase.REVEAL)
    assert "b" in run.run().transcript.survivors
    assert_masks_cancel(run)


@each_phase
def test_repeated_step_ends_the_round_for_the_site(phase):
    run = MemoryRound(ROSTER).run(phase)
    run.publish()
    for step in filter(None, (phase, run.transcript.phase)):
        with pytest.raises(ProtocolError, match=f"{step} is out of order"):
            run.step("a", step)


def test_step_cannot_be_skipped():
    run = MemoryRound(ROSTER).run(Phase.SHARES)
    with pytest.raises(ProtocolError, match="Reveal is out of order"):
        run.sites["a"].reveal(run.published[Phase.KEYS])


@pytest.mark.parametrize("member", ["b", "stranger"])
def test_identity_must_be_the_members(member):
    with pytest.raises(
        ProtocolError, match=f"{re.escape(identity_of('a').public_key)} for '{member}'"
    ):
        SiteRound(identity_of("a"), ROSTER, 1, member)


PRIME = 2**255 - 19
ORDER_EIGHT = int.from_bytes(
    bytes.fromhex("e0eb7a7c3b41b8ae1656e3faf19fc46ada098deb9c32b1fd866205165f49b800"), "little"
)


@pytest.mark.parametrize("point", [0, 1, PRIME - 1, PRIME, PRIME + 1, 2**255, ORDER_EIGHT], ids=hex)
@pytest.mark.parametrize("start", [0, 32])
def test_key_of_low_order_is_rejected(point, start):
    run = MemoryRound(ROSTER)
    body = bytearray(body_of(run.write()["a"]))
    body[start : start + 32] = point.to_bytes(32, "little")
    with pytest.raises(ProtocolError, match="of a has a key of low order"):
        run.transcript.check("a", signed(run.transcript, "a", body))


def test_all_keys_must_differ():
    run = MemoryRound(ROSTER)
    messages = run.write()
    key, fresh = body_of(messages["b"])[32:64], X25519PrivateKey.generate().public_key()
    with pytest.raises(ProtocolError, match="of a repeats a key"):
        run.transcript.check("a", signed(run.transcript, "a", key + key + bytes(32)))
    copied = signed(run.transcript, "a", key + fresh.public_bytes_raw() + bytes(32))
    with pytest.raises(ProtocolError, match="a and b announced the same key"):
        run.publish(messages | {"a": copied})


@each_phase
def test_signed_body_of_another_size_is_rejected(phase):
    run = MemoryRound(ROSTER).run(phase)
    body = body_of(run.write()["a"])
    with pytest.raises(ProtocolError, match=f"of a has {len(body) + 65} bytes"):
        run.transcript.check("a", signed(run.transcript, "a", body + b"x"))


@pytest.mark.parametrize("fault", ["damaged", "for another recipient", "reflected"])
def test_bad_ciphertext_makes_only_its_recipient_drop_out(fault):
    run = MemoryRound(ROSTER, dropouts=dict.fromkeys("ab", Phase.UPDATE)).run(Phase.SHARES)
    messages = run.write()
    body = body_of(messages["b"])  # its first piece is for a, and a's first is for b
    for_a = {
        "damaged": bytes([body[0] ^ 1]) + body[1:SEALED_BYTES],
        "for another recipient": body[-SEALED_BYTES:],
        "reflected": body_of(messages["a"])[:SEALED_BYTES],
    }[fault]
    run.publish(messages | {"b": signed(run.transcript, "b", for_a + body[SEALED_BYTES:])})
    with pytest.raises(ProtocolError, match="shares from b cannot be decrypted"):
        run.step("a", Phase.UPDATE)
    assert_masks_cancel(run.run())


@pytest.mark.parametrize("owner", ["b", "c"], ids=["seed", "mask key"])
@pytest.mark.parametrize("share", [bytes(SHARE_BYTES), b"\xff" * SHARE_BYTES], ids=["0", "too big"])
@pytest.mark.parametrize("liar", ["a", "e"], ids=["needed", "spare"])
def test_wrong_revealed_share_never_gives_a_wrong_sum(owner, share, liar):
    run = MemoryRound(ROSTER, dropouts={"c": Phase.UPDATE}).run(Phase.REVEAL)
    body, start = bytearray(body_of(run.write()[liar])), ROSTER.names.index(owner) * SHARE_BYTES
    body[start : start + SHARE_BYTES] = share
    run.publish(run.write() | {liar: signed(run.transcript, liar, body)})
    if liar == "e":
        assert_masks_cancel(run)
    else:
        with pytest.raises(ProtocolError, match=f"secret that {owner} announced"):
            run.transcript.streams()


def damaged(raw):
    """Yield seeded mutations of a document's fields and bytes."""
    for path in mutations.paths(json.loads(raw)):
        if len(path) == 1 or path[1] == "a":
            yield from (mutations.mutated(raw, path, value) for value in mutations.VALUES)
    source = random.Random(0)
    for index in (source.randrange(len(raw)) for _ in range(40)):
        yield raw[:index]
        yield raw[:index] + source.choice([b"A", b"\xff", b"\\n", b""]) + raw[index + 1 :]
    yield from (b"[]", b"[" * 999, b"{" * 5000, raw + b" " * PUBLISHED_LIMIT, b'{"x":1,' + raw[1:])


def error_of(function, *arguments):
    try:
        function(*arguments)
    except ProtocolError as error:
        return str(error)
    return None


@each_phase
def test_damaged_message_is_rejected_also_after_the_real_one(phase):
    run = MemoryRound(ROSTER).run(phase)
    message = run.write()["a"]
    assert run.transcript.check("a", message) == (
        run.contexts["a"] if phase is Phase.UPDATE else ""
    )
    for raw in damaged(message.encode() if phase is Phase.UPDATE else message):
        error = error_of(run.transcript.check, "a", raw)
        assert error.isprintable() if error else body_of(raw) == body_of(message)
    assert error_of(run.transcript.check, "a", "\ud800")


@each_phase
def test_damaged_object_is_rejected_and_changes_nothing(phase):
    run = MemoryRound(ROSTER).run(phase)
    transcript = copy.deepcopy(run.transcript)
    published = run.publish()
    for raw in damaged(published):
        before = copy.deepcopy(transcript)
        if error := error_of(transcript.add, raw):
            assert error.isprintable()
            assert len(error) < 250
            assert transcript.phase is phase
            continue
        for name, text in json.loads(raw)["messages"].items():
            assert base64.b64decode(text)[64:] == body_of(run.messages[phase][name])
        transcript = before
    transcript.add(published)
    assert vars(transcript) == vars(run.transcript)


@pytest.mark.parametrize("etags", [{}, {"a": ""}, {"a": "x\r\ny"}, {"a": "٣"}], ids=ascii)
def test_every_survivor_needs_a_usable_etag(etags):
    run = MemoryRound(ROSTER).run(Phase.UPDATE)
    with pytest.raises(ProtocolError, match="ETags"):
        run.publish(etags=dict.fromkeys("bcde", "etag") | etags)


def test_reprs_and_stored_objects_hold_no_secret():
    run = MemoryRound(ROSTER).run()
    site = run.sites["a"]
    secrets = [
        site._seed,
        site._mask_key.private_bytes_raw(),
        site._channel_key.private_bytes_raw(),
    ]
    secrets += [*site._channels.values(), *(bytes.fromhex(s.key) for s in run.streams["a"])]
    secrets.append(identity_of("a")._key.private_bytes_raw())
    shown = repr([site, identity_of("a"), run.streams, run.transcript, run.transcript.streams()])
    stored = b"".join(body_of(m) for messages in run.messages.values() for m in messages.values())
    for secret in secrets:
        assert secret not in stored
        spellings = secret.hex(), repr(secret)[2:-1], base64.b64encode(secret).decode()
        assert not any(text in shown for text in spellings)
