"""A site's side of one round. Its secrets live only in this object."""

import secrets
from collections.abc import Iterator
from contextlib import contextmanager

from cryptography.exceptions import InvalidTag
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from cryptography.hazmat.primitives.ciphers.aead import AESGCM

from gradsharding._shared.secure import shamir
from gradsharding._shared.secure.identity import Identity
from gradsharding._shared.secure.phases import LeftOut, Phase, ProtocolError
from gradsharding._shared.secure.roster import Roster
from gradsharding._shared.secure.transcript import SEALED_BYTES, Transcript, agree, derive
from gradsharding_reducer.masks import Stream

_NONCE = bytes(12)
"""Each key encrypts once: its label names the round, the sender and the recipient."""


class SiteRound:
    """Turns each published object into the site's next message.

    Each step runs once, in order. A violation raises ProtocolError, or LeftOut if a phase closed
    without this object's message, and no step runs after an error. Of all objects for the same series
    and round, the caller may let only one go beyond ``keys``: the site could confirm two sets of
    survivors.
    """

    def __init__(self, identity: Identity, roster: Roster, round: int, member: str) -> None:  # noqa: A002
        if member not in roster.names or roster.member(member).public_key != identity.public_key:
            raise ProtocolError(
                f"the roster does not list the key {identity.public_key} for {member!r:.80}: use "
                "that member's identity, or ask the series' owner to correct its publicKey"
            )
        self._identity = identity
        self._member = member
        self._transcript = Transcript(roster, round)
        self._allowed: set[Phase | None] = {Phase.KEYS}
        self._seed = secrets.token_bytes(32)
        self._channel_key = X25519PrivateKey.generate()
        self._mask_key = X25519PrivateKey.generate()
        self._channels: dict[str, bytes] = {}
        self._held: dict[str, bytes] = {}  # by dealer: the shares of its seed and of its mask key
        self._sent = b""

    def keys(self) -> bytes:
        """Return the Keys message."""
        with self._step(Phase.KEYS, Phase.SHARES) as transcript:
            keys = (
                key.public_key().public_bytes_raw() for key in (self._channel_key, self._mask_key)
            )
            return self._sign(b"".join(keys) + transcript.seed_hash(self._seed, self._member))

    def shares(self, published_keys: bytes) -> bytes:
        """Return the Shares message."""
        with self._step(Phase.SHARES, Phase.UPDATE) as transcript:
            self._accept(Phase.KEYS, published_keys)
            names = transcript.took_part(Phase.KEYS)
            threshold = transcript.roster.threshold
            positions = [transcript.position(name) for name in names]
            of_seed = shamir.split(self._seed, threshold, positions)
            of_key = shamir.split(self._mask_key.private_bytes_raw(), threshold, positions)
            sealed = []
            for name, seed_share, key_share in zip(names, of_seed, of_key, strict=True):
                if name == self._member:
                    self._held[name] = seed_share + key_share
                    continue
                self._channels[name] = agree(self._channel_key, transcript.keys[name].channel)
                cipher = self._cipher(self._channels[name], self._member, name)
                sealed.append(cipher.encrypt(_NONCE, seed_share + key_share, None))
            return self._sign(b"".join(sealed))

    def masks(self, published_shares: bytes, context: str) -> tuple[tuple[Stream, ...], str]:
        """Return the streams to add to one update, and the statement for its metadata.

        Args:
            published_shares: The object that closed Shares.
            context: The result of ``context_digest``.
        """
        with self._step(Phase.UPDATE, Phase.CONFIRM) as transcript:
            self._accept(Phase.SHARES, published_shares)
            me = self._member
            digest = bytes.fromhex(context)
            streams = [transcript.self_mask(self._seed, me, digest.hex())]
            place = transcript.took_part(Phase.KEYS).index(me)
            for name in transcript.took_part(Phase.SHARES):
                if name == me:
                    continue
                index = place - (name < me)  # a dealer skips itself
                sealed = transcript.piece(Phase.SHARES, name, index, SEALED_BYTES)
                cipher = self._cipher(self._channels[name], name, me)
                try:
                    self._held[name] = cipher.decrypt(_NONCE, sealed, None)
                except InvalidTag:
                    raise ProtocolError(f"the shares from {name} cannot be decrypted") from None
                streams.append(transcript.pair_mask(self._mask_key, me, name, digest.hex()))
            return tuple(streams), self._sign(digest).decode()

    def confirm(self, published_update: bytes) -> bytes:
        """Return the Confirm message: the only set of survivors that this site ever signs."""
        with self._step(Phase.CONFIRM, Phase.REVEAL):
            self._accept(Phase.UPDATE, published_update)
            return self._sign(b"")

    def reveal(self, published_confirm: bytes) -> bytes:
        """Return the Reveal message, also if this site's confirmation came too late.

        The coordinator cannot ask for shares: they follow from the confirmed survivors.
        """
        with self._step(Phase.REVEAL, None) as transcript:
            transcript.add(published_confirm)
            held = ((name, self._held[name]) for name in transcript.took_part(Phase.SHARES))
            size = shamir.SHARE_BYTES
            survivors = transcript.survivors
            shares = (both[:size] if name in survivors else both[size:] for name, both in held)
            return self._sign(b"".join(shares))

    def notice(self) -> bytes:
        """Return the notice that this site sits out the round.

        It is not a step: it depends on no secret of the round, so any process can send it at any time.
        """
        return self._transcript.sign_notice(self._identity, self._member)

    @contextmanager
    def _step(self, phase: Phase, following: Phase | None) -> Iterator[Transcript]:
        try:
            self._allowed.remove(phase)  # atomic, so that two threads cannot both take a step
        except KeyError:
            self._allowed.clear()
            raise ProtocolError(
                f"{phase} is out of order: each step runs once, and none after an error"
            ) from None
        yield self._transcript
        self._allowed.add(following)

    def _accept(self, phase: Phase, published: bytes) -> None:
        """Add a published object, which must hold exactly what this site sent."""
        self._transcript.add(published)
        if self._member not in self._transcript.took_part(phase):
            raise LeftOut(
                f"{phase} of round {self._transcript.round} closed without {self._member}"
            )
        if self._transcript.piece(phase, self._member, 0, len(self._sent)) == self._sent:
            return
        mismatch = (
            f"the published {phase} message of {self._member} is not the one that this process sent"
        )
        advice = "check that no other process uses its identity"
        if phase is Phase.KEYS:  # it can close between a restart and the arrival of the new keys
            raise LeftOut(f"{mismatch} (unless the site has just restarted, {advice})")
        raise ProtocolError(f"{mismatch}: {advice}")

    def _sign(self, body: bytes) -> bytes:
        self._sent = body
        return self._transcript.sign(self._identity, self._member, body)

    def _cipher(self, secret: bytes, sender: str, recipient: str) -> AESGCM:
        label = self._transcript.label("shares", Phase.SHARES, sender, recipient)
        return AESGCM(derive(secret, label))
