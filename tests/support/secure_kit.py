"""Identities, rosters, and a secure round that runs in memory."""

import base64
import hashlib
import json
from functools import cache

import numpy as np
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from support.masks import add_streams

from gradsharding._shared.secure.identity import Identity
from gradsharding._shared.secure.phases import Phase
from gradsharding._shared.secure.roster import Roster, RosterMember, default_threshold
from gradsharding._shared.secure.site import SiteRound
from gradsharding._shared.secure.transcript import Transcript

SERIES_ID = "0123456789abcdef0123456789abcdef"
CONTEXT = "c0" * 32


@cache
def identity_of(name):
    """Return the same identity for the same name."""
    return Identity(Ed25519PrivateKey.from_private_bytes(hashlib.sha256(name.encode()).digest()))


def make_roster(members=4, threshold=None, value_range=8.0, weights=None, series_id=SERIES_ID):
    """Return a roster of these names, or of this many: site-00, site-01 and so on."""
    names = [f"site-{i:02}" for i in range(members)] if isinstance(members, int) else members
    rows = [RosterMember(n, identity_of(n).public_key, (weights or {}).get(n, 1)) for n in names]
    return Roster(series_id, tuple(rows), threshold or default_threshold(len(rows)), value_range)


def masked(words, streams, tensor=0):
    """Return a copy of uint32 or uint64 words with the streams added."""
    result = np.array(words).reshape(-1)
    add_streams(result, streams, tensor, 0)
    return result.reshape(np.shape(words))


def body_of(message):
    """Return a message's body, without its signature."""
    return base64.b64decode(json.loads(message)["signed"])[64:]


def signed(transcript, name, body, signer=None):
    """Return a member's message for the open phase, with any body."""
    return transcript.sign(identity_of(signer or name), name, bytes(body))


class MemoryRound:
    """Real sites and an honest coordinator. ``MemoryRound(roster).run()`` completes a round.

    Args:
        dropouts: By name, the first phase in which a site writes nothing.
        context: What every site computes, or a mapping by name.

    Attributes:
        messages: By phase and name. For Update, the statements.
        published: By phase.
        streams: By name, what each site adds to its update.
        transcript: The coordinator's. Its ``streams()`` remain in the survivors' sum.
    """

    def __init__(self, roster, number=1, dropouts=None, context=CONTEXT):
        self.roster, self.number, self.dropouts = roster, number, dropouts or {}
        self.contexts = dict.fromkeys(roster.names, context) if type(context) is str else context
        self.sites = {n: SiteRound(identity_of(n), roster, number, n) for n in roster.names}
        self.transcript = Transcript(roster, number)
        self.messages = {phase: {} for phase in Phase}
        self.published, self.streams = {}, {}

    def step(self, name, phase, published=None):
        """Give a site the object before ``phase``, or a forged one, and return its message."""
        site = self.sites[name]
        if phase is Phase.KEYS:
            return site.keys()
        if published is None:
            published = self.published[list(Phase)[list(Phase).index(phase) - 1]]
        if phase is Phase.UPDATE:
            self.streams[name], statement = site.masks(published, self.contexts[name])
            return statement
        return getattr(site, phase.lower())(published)

    def write(self):
        """Let the expected sites write in the open phase, once. Return the messages by name."""
        phase = self.transcript.phase
        for name in self.transcript.expected:
            if self.dropouts.get(name) is not phase and name not in self.messages[phase]:
                self.messages[phase][name] = self.step(name, phase)
        return self.messages[phase]

    def publish(self, messages=None, etags=None):
        """Close the open phase, by default with every message and invented ETags."""
        phase = self.transcript.phase
        messages = self.write() if messages is None else messages
        if phase is Phase.UPDATE and etags is None:
            etags = {name: f'"etag-{name}"' for name in messages}
        self.published[phase] = self.transcript.bundle(messages, etags)
        self.transcript.add(self.published[phase])
        return self.published[phase]

    def run(self, until=None):
        """Close phases until ``until`` is open, by default all of them. Return this object."""
        while self.transcript.phase is not until:
            self.publish()
        return self
