"""Sites of different releases must derive the same bytes, and ``verify`` must read old rounds."""

import base64
import hashlib
import hmac
import json

from fuzz.secure_round import ROSTER, objects, secret_of
from support.secure_kit import identity_of

from gradsharding._shared.secure.phases import Phase, notice_key
from gradsharding._shared.secure.transcript import Transcript

PUBLISHED = list(objects())[::2]


def replayed():
    transcript = Transcript(ROSTER, 1)
    for published in PUBLISHED:
        transcript.add(published)
    return transcript


def test_round_with_fixed_secrets_keeps_its_bytes():
    streams = repr([(stream.key, stream.sign) for stream in replayed().streams()]).encode()
    assert ROSTER.fingerprint[:16] == "58474b55abd87f17"
    assert hashlib.sha256(b"".join(PUBLISHED)).hexdigest()[:16] == "43d0e8c63c9f2d8d"
    assert hashlib.sha256(streams).hexdigest()[:16] == "b2940d5db54dd7a4"


def test_notice_signs_the_roster_the_round_and_the_member_in_every_phase():
    identity = identity_of("a")
    label = ["gradsharding/notice/1", ROSTER.fingerprint, 1, Phase.KEYS, [], "a"]
    signature = identity.sign(json.dumps(label, separators=(",", ":")).encode())
    expected = b'{"signed":"%s"}' % base64.b64encode(signature)
    assert Transcript(ROSTER, 1).sign_notice(identity, "a") == expected
    assert replayed().sign_notice(identity, "a") == expected
    assert notice_key("r/", "a") == "r/.secure/notices/a.json"


def test_self_mask_is_hkdf_of_the_seed_and_everything_before():
    history = [hashlib.sha256(published).hexdigest() for published in PUBLISHED[:2]]
    label = [
        "gradsharding/self-mask/1",
        ROSTER.fingerprint,
        1,
        Phase.UPDATE,
        history,
        "a",
        "00" * 32,
    ]
    info = json.dumps(label, separators=(",", ":")).encode()
    extracted = hmac.digest(bytes(32), secret_of("seed", "a"), "sha256")  # RFC 5869
    assert replayed().streams()[0].key == hmac.digest(extracted, info + b"\1", "sha256").hex()
