"""The public record of a round. The coordinator, every site and ``verify`` validate it alike.

A message is ``{"signed": TEXT}``, where TEXT is the base64 of a signature and a body. A published
object is ``{"messages": {NAME: TEXT}, "etags": {NAME: ETAG}}``, with ETags only for Update. Bodies
have a fixed layout, in which members appear in the order of their names:

- Keys: the X25519 key for shares, the X25519 key for masks, and the seed's hash.
- Shares: for each other member of Keys, the encrypted shares of the seed and of the mask key.
- Update: the context. This message, the *statement*, is metadata of the masked file.
- Confirm: nothing. As in every phase, the signature covers all objects published before.
- Reveal: for each member of Shares, the share of its seed if it survived, else of its mask key.

A *notice* says that a member sits out the rest of the round. It is a message without a body, and
is never published. Its signature covers no published object, because a restarted site knows none.
"""

import base64
import hashlib
import json
import re
from collections.abc import Mapping
from typing import NamedTuple

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey, X25519PublicKey
from cryptography.hazmat.primitives.hashes import SHA256
from cryptography.hazmat.primitives.kdf.hkdf import HKDF

from gradsharding._shared.secure import shamir
from gradsharding._shared.secure.identity import Identity, is_signed
from gradsharding._shared.secure.phases import MESSAGE_LIMIT, PUBLISHED_LIMIT, Phase, ProtocolError
from gradsharding._shared.secure.roster import Roster
from gradsharding_reducer.document import canonical_json
from gradsharding_reducer.masks import Stream

SEALED_BYTES = 2 * shamir.SHARE_BYTES + 16
"""Two shares and their AES-GCM tag."""

_SIGNATURE_BYTES = 64
_MAX_BRACKETS = 1000  # three are needed; millions would take far more memory than their text
_PHASES = tuple(Phase)
_PROBE = X25519PrivateKey.from_private_bytes(bytes(32))
"""No secret. Like every key, it maps exactly the points of low order to zero."""


class PublicKeys(NamedTuple):
    """The body of a Keys message."""

    channel: bytes
    mask: bytes
    seed_hash: bytes


class Transcript:
    """The objects published so far in one round. Invalid input raises ProtocolError.

    Attributes:
        keys: Each member's keys, once Keys is published.
        survivors: The ETag of each update in the sum, once Update is published.
        context: The context that the survivors share, from then on.
    """

    def __init__(self, roster: Roster, round: int) -> None:  # noqa: A002
        self.roster = roster
        self.round = round
        self.keys: dict[str, PublicKeys] = {}
        self.survivors: dict[str, str] = {}
        self.context = ""
        self._bodies: dict[Phase, dict[str, bytes]] = {}
        self._history: list[str] = []
        self._verified: dict[str, tuple[str, bytes]] = {}  # so that nothing is verified twice

    @property
    def phase(self) -> Phase | None:
        """The open phase, or None when all five are published."""
        return next((phase for phase in _PHASES if phase not in self._bodies), None)

    @property
    def expected(self) -> tuple[str, ...]:
        """The members that may write in the open phase: those of the previous one."""
        if not self._bodies:
            return self.roster.names
        return self.took_part(_PHASES[len(self._bodies) - 1]) if self.phase else ()

    def took_part(self, phase: Phase) -> tuple[str, ...]:
        """Return the sorted names in a phase's published object: none before it is published."""
        return tuple(self._bodies.get(phase, ()))

    def check(self, member: str, message: bytes | str) -> str:
        """Validate a message of the open phase. For Update, return the context that it states."""
        body = self._verify(member, _signed_text(message))
        return body.hex() if self.phase is Phase.UPDATE else ""

    def check_notice(self, member: str, notice: bytes) -> None:
        """Validate the notice of one of the roster's members, in any phase."""
        what = f"the notice of {member}"
        signature = _decode(_signed_text(notice), _SIGNATURE_BYTES, what)
        public_key = self.roster.member(member).public_key
        if not is_signed(public_key, signature, self._notice_label(member)):
            raise ProtocolError(
                f"{what} has an invalid signature: it was made with another key or roster, or for "
                "another round"
            )

    def bundle(
        self, messages: Mapping[str, bytes | str], etags: Mapping[str, str] | None = None
    ) -> bytes:
        """Return the valid object that closes the open phase. It takes effect with ``add``."""
        texts = {member: _signed_text(message) for member, message in messages.items()}
        pinned = {member: etag for member, etag in (etags or {}).items() if member in texts}
        self._verify_all(texts, pinned)
        return canonical_json({"messages": texts, "etags": pinned})

    def add(self, published: bytes) -> None:
        """Validate the object that closes the open phase, and advance. Errors change nothing."""
        phase = self._open_phase()
        document = _parse(published, PUBLISHED_LIMIT, f"the published {phase} object")
        texts = document.get("messages")
        etags = document.get("etags")
        if len(document) != 2 or not isinstance(texts, dict) or not isinstance(etags, dict):
            raise ProtocolError(f"the published {phase} object must hold only messages and etags")
        bodies = self._bodies[phase] = self._verify_all(texts, etags)
        self._history.append(hashlib.sha256(published).hexdigest())
        self._verified = {}
        if phase is Phase.KEYS:
            self.keys = {name: PublicKeys(b[:32], b[32:64], b[64:]) for name, b in bodies.items()}
        elif phase is Phase.UPDATE:
            self.survivors = {name: etags[name] for name in bodies}
            self.context = next(iter(bodies.values())).hex()

    def streams(self) -> tuple[Stream, ...]:
        """Recover the masks that remain in the survivors' sum, with the signs that they have there."""
        if self.phase is not None:
            raise ProtocolError(f"masks cannot be recovered while {self.phase} is open")
        holders = self.took_part(Phase.REVEAL)[: self.roster.threshold]
        weights = shamir.lagrange_weights([self.position(holder) for holder in holders])
        streams = []
        for index, name in enumerate(self.took_part(Phase.SHARES)):
            shares = (
                self.piece(Phase.REVEAL, holder, index, shamir.SHARE_BYTES) for holder in holders
            )
            secret = shamir.combine(shares, weights)
            if name in self.survivors:
                is_right = self.seed_hash(secret, name) == self.keys[name].seed_hash
                streams.append(self.self_mask(secret, name, self.context))
            else:
                key = X25519PrivateKey.from_private_bytes(secret)
                is_right = key.public_key().public_bytes_raw() == self.keys[name].mask
                masks = (self.pair_mask(key, name, other, self.context) for other in self.survivors)
                streams += [Stream(mask.key, -mask.sign) for mask in masks]  # as the other added it
            if not is_right:
                raise ProtocolError(
                    f"the revealed shares do not give the secret that {name} announced in Keys: "
                    "it dealt wrong shares, or a member revealed a wrong one"
                )
        return tuple(streams)

    # What sites and the coordinator must derive alike.

    def label(self, purpose: str, phase: Phase, *parts: str) -> bytes:
        """Bind a signature or a key to one purpose, roster, round and phase, and all before it."""
        history = self._history[: _PHASES.index(phase)]
        scope = [self.roster.fingerprint, self.round, phase, history]
        return canonical_json([f"gradsharding/{purpose}/1", *scope, *parts])

    def sign(self, identity: Identity, member: str, body: bytes) -> bytes:
        """Return a member's message for the open phase."""
        signature = identity.sign(self._signature_label(member, body))
        return _message(signature + body)

    def sign_notice(self, identity: Identity, member: str) -> bytes:
        """Return a member's notice, which is the same in every phase."""
        return _message(identity.sign(self._notice_label(member)))

    def seed_hash(self, seed: bytes, member: str) -> bytes:
        """Return the commitment to a seed."""
        return derive(seed, self.label("seed-hash", Phase.KEYS, member))

    def self_mask(self, seed: bytes, member: str, context: str) -> Stream:
        """Return the mask that hides an update even if the member's mask key is revealed."""
        return Stream(derive(seed, self.label("self-mask", Phase.UPDATE, member, context)).hex(), 1)

    def pair_mask(self, key: X25519PrivateKey, member: str, other: str, context: str) -> Stream:
        """Return the mask that ``member``, who holds ``key``, adds and ``other`` subtracts."""
        label = self.label("pair-mask", Phase.UPDATE, *sorted((member, other)), context)
        stream_key = derive(agree(key, self.keys[other].mask), label)
        return Stream(stream_key.hex(), 1 if member < other else -1)

    def position(self, member: str) -> int:
        """Return where the polynomials are evaluated for a member's shares."""
        return self.roster.names.index(member) + 1

    def piece(self, phase: Phase, member: str, index: int, size: int) -> bytes:
        """Return one of the equal pieces of a published body."""
        return self._bodies[phase][member][index * size : (index + 1) * size]

    # Validation.

    def _open_phase(self) -> Phase:
        if (phase := self.phase) is None:
            raise ProtocolError(f"round {self.round} has no open phase")
        return phase

    def _signature_label(self, member: str, body: bytes) -> bytes:
        return self.label("signature", self._open_phase(), member, hashlib.sha256(body).hexdigest())

    def _notice_label(self, member: str) -> bytes:
        return self.label("notice", Phase.KEYS, member)  # nothing is published before Keys

    def _verify(self, member: str, text: object) -> bytes:
        phase = self._open_phase()
        if member not in self.expected:
            raise ProtocolError(f"{member!r:.80} is not expected in {phase}")
        if (known := self._verified.get(member)) and known[0] == text:
            return known[1]
        what = f"the {phase} message of {member}"
        size = _SIGNATURE_BYTES + {
            Phase.KEYS: 3 * 32,
            Phase.SHARES: (len(self.keys) - 1) * SEALED_BYTES,
            Phase.UPDATE: 32,
            Phase.CONFIRM: 0,
            Phase.REVEAL: len(self.took_part(Phase.SHARES)) * shamir.SHARE_BYTES,
        }[phase]  # fmt: skip
        raw = _decode(text, size, what)
        signature = raw[:_SIGNATURE_BYTES]
        body = raw[_SIGNATURE_BYTES:]
        public_key = self.roster.member(member).public_key
        if not is_signed(public_key, signature, self._signature_label(member, body)):
            raise ProtocolError(
                f"{what} has an invalid signature: it was made with another key or roster, for "
                "another round, or after other published objects"
            )
        if phase is Phase.KEYS:
            try:
                if agree(_PROBE, body[:32]) == agree(_PROBE, body[32:64]):
                    raise ProtocolError(f"{what} repeats a key")
            except ValueError:  # anybody could compute a secret agreed with such a key
                raise ProtocolError(f"{what} has a key of low order") from None
        self._verified[member] = (str(text), body)
        return body

    def _verify_all(
        self, texts: Mapping[str, object], etags: Mapping[str, object]
    ) -> dict[str, bytes]:
        phase = self._open_phase()
        threshold = self.roster.threshold
        bodies = {member: self._verify(member, texts[member]) for member in sorted(texts)}
        if len(bodies) < threshold:
            raise ProtocolError(
                f"{phase} has {len(bodies)} members, below the threshold of {threshold}"
            )
        if phase is Phase.KEYS:
            owners: dict[bytes, str] = {}
            for member, body in bodies.items():
                for key in body[:32], body[32:64]:
                    if owners.setdefault(key, member) != member:
                        raise ProtocolError(f"{owners[key]} and {member} announced the same key")
        if phase is Phase.UPDATE and len(set(bodies.values())) > 1:
            raise ProtocolError("the survivors masked different models, config files or tensors")
        are_text = all(
            isinstance(etag, str) and re.fullmatch("[ -~]+", etag) for etag in etags.values()
        )
        if not are_text or set(etags) != set(bodies if phase is Phase.UPDATE else ()):
            raise ProtocolError(f"{phase} has wrong ETags: each update needs one, and nothing else")
        return bodies


def agree(key: X25519PrivateKey, public_key: bytes) -> bytes:
    """Return an X25519 shared secret. Raises ValueError for a public key of low order."""
    return key.exchange(X25519PublicKey.from_public_bytes(public_key))


def derive(secret: bytes, label: bytes) -> bytes:
    """Return 32 bytes of HKDF-SHA256."""
    return HKDF(SHA256(), 32, salt=None, info=label).derive(secret)


def _message(signed: bytes) -> bytes:
    return canonical_json({"signed": base64.b64encode(signed).decode()})


def _decode(text: object, size: int, what: str) -> bytes:
    try:
        raw = base64.b64decode(text if isinstance(text, str) else "?", validate=True)
    except ValueError:
        raise ProtocolError(f"{what} is not base64") from None
    if len(raw) != size:
        raise ProtocolError(f"{what} has {len(raw)} bytes instead of {size}")
    return raw


def _signed_text(message: bytes | str) -> object:
    raw = message.encode(errors="replace") if isinstance(message, str) else message
    document = _parse(raw, MESSAGE_LIMIT, "the message")
    if set(document) != {"signed"}:
        raise ProtocolError("the message must hold only the field 'signed'")
    return document["signed"]


def _parse(raw: bytes, limit: int, what: str) -> dict[str, object]:
    if len(raw) > limit or raw.count(b"[") + raw.count(b"{") > _MAX_BRACKETS:
        raise ProtocolError(f"{what} is too large")
    try:
        document = json.loads(raw.decode())
    except ValueError, RecursionError:
        document = None
    if not isinstance(document, dict):
        raise ProtocolError(f"{what} is not a JSON object")
    return document
