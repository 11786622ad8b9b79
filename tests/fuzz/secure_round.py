"""Seeds and parsers for secure aggregation.

The round has fixed secrets, because seeds must still verify in the worker's process.
"""

import base64
import copy
import hashlib
import json
from functools import cache

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from support.secure_kit import make_roster, signed

from gradsharding._shared.secure.phases import Phase, ProtocolError
from gradsharding._shared.secure.roster import Roster
from gradsharding._shared.secure.transcript import SEALED_BYTES, Transcript
from gradsharding.errors import ResourceError

ROSTER = make_roster(["a", "b", "c", "d", "e"], threshold=3)


def secret_of(purpose, name):
    return hashlib.sha256(f"{purpose} {name}".encode()).digest()


def _body(transcript, name):
    keys = (
        X25519PrivateKey.from_private_bytes(secret_of(use, name)) for use in ("channel", "mask")
    )
    public = b"".join(key.public_key().public_bytes_raw() for key in keys)
    # The polynomials are constant, so each share is the secret.
    shares = (b"\0" + secret_of("mask" if n == "e" else "seed", n) for n in ROSTER.names)
    return {
        Phase.KEYS: public + transcript.seed_hash(secret_of("seed", name), name),
        Phase.SHARES: bytes(4 * SEALED_BYTES),
        Phase.UPDATE: bytes(32),
        Phase.CONFIRM: b"",
        Phase.REVEAL: b"".join(shares),
    }[transcript.phase]


def _copied(transcript):
    """One level is enough, and far faster than a deep copy."""
    result = Transcript(ROSTER, 1)
    vars(result).update((name, copy.copy(value)) for name, value in vars(transcript).items())
    return result


@cache
def _stages():
    """Return, by phase, the transcript before it, its messages and its object. Member e drops out."""
    transcript, stages = Transcript(ROSTER, 1), {}
    for phase in Phase:
        names = "abcde" if phase in (Phase.KEYS, Phase.SHARES) else "abcd"
        messages = {name: signed(transcript, name, _body(transcript, name)) for name in names}
        etags = dict.fromkeys(names, '"0f"') if phase is Phase.UPDATE else None
        published = transcript.bundle(messages, etags)
        stages[phase] = _copied(transcript), messages, published
        transcript.add(published)
    return stages


def objects():
    for _, messages, published in _stages().values():
        yield from (published, messages["a"])


def _in_any_phase(read):
    for transcript, messages, _ in _stages().values():
        try:
            return read(_copied(transcript), messages)
        except ProtocolError as error:
            if transcript.phase is Phase.REVEAL or not str(error).isprintable():
                raise
    raise AssertionError


def _close(transcript, published):
    transcript.add(published)
    return transcript if transcript.phase else transcript.streams()


def read_published(data):
    return _in_any_phase(lambda transcript, _: _close(transcript, data))


def read_message(data):
    return _in_any_phase(lambda transcript, _: transcript.check("a", data))


def read_signed_body(data):
    """Sign a message again, as a member can, so that its body reaches the code behind the check."""
    try:
        body = base64.b64decode(json.loads(data)["signed"])[64:]
    except ValueError, RecursionError, LookupError, TypeError:
        body = data

    def read(transcript, messages):
        etags = dict.fromkeys(messages, "0f") if transcript.phase is Phase.UPDATE else None
        changed = messages | {"a": signed(transcript, "a", body)}
        return _close(transcript, transcript.bundle(changed, etags))

    return _in_any_phase(read)


def rosters():
    yield json.dumps(ROSTER.to_document()).encode()


def read_roster(data):
    try:
        document = json.loads(data)
    except ValueError, RecursionError:
        raise ResourceError("not JSON, which the roster's container rejects") from None
    return Roster.from_document(document)


def check_roster(roster, data):
    assert Roster.from_document(roster.to_document()).fingerprint == roster.fingerprint
    assert 3 <= roster.threshold <= len(set(roster.names)) < 2 * roster.threshold
    assert all(line.isprintable() for line in roster.changes_since(ROSTER))
