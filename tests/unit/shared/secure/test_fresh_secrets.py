"""Every secret is random and used once.

A round with constant or derived secrets still gives the right sum, so no other test notices them.
These tests run one round twice, with the same identities, roster and number, and recover the
secrets from the messages. Anything that public values determine then appears twice.
"""

import itertools
import random

from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from support.secure_kit import MemoryRound, make_roster

from gradsharding._shared.secure import shamir
from gradsharding._shared.secure.identity import Identity
from gradsharding._shared.secure.phases import Phase
from gradsharding._shared.secure.transcript import SEALED_BYTES
from gradsharding._site.federation.secure.identity_file import create_identity

ROSTER = make_roster(4, threshold=3)


def twice(function):
    """Call a function twice, as trainers do that seed ``random`` to be reproducible."""
    state = random.getstate()
    first = function()
    random.setstate(state)
    return [first, function()]


def play_twice(**options):
    return twice(lambda: MemoryRound(ROSTER, **options).run())


def revealed_secret(played, name):
    """Return a survivor's seed, or the mask key of a site that dropped out."""
    transcript = played.transcript
    holders = transcript.took_part(Phase.REVEAL)
    index = transcript.took_part(Phase.SHARES).index(name)
    shares = [
        transcript.piece(Phase.REVEAL, holder, index, shamir.SHARE_BYTES) for holder in holders
    ]
    weights = shamir.lagrange_weights([transcript.position(holder) for holder in holders])
    return shamir.combine(shares, weights)


def assert_unrelated(values):
    """Assert that any two 256-bit values differ in about half of their bits.

    This also catches a counter, or a short secret with padding. Chance fails a pair once in 10^15.
    """
    assert len(values) > 1
    for first, second in itertools.combinations(values, 2):
        assert 64 <= (int.from_bytes(first) ^ int.from_bytes(second)).bit_count() <= 192


def test_self_mask_seeds_are_fresh():
    seeds = [revealed_secret(played, name) for played in play_twice() for name in ROSTER.names]
    assert_unrelated(seeds)


def test_mask_keys_are_fresh():
    keys = [
        revealed_secret(played, name)
        for name in ROSTER.names[:2]
        for played in play_twice(dropouts={name: Phase.UPDATE})
    ]
    assert_unrelated(keys)


def test_announced_keys_are_fresh():
    announced = [keys for played in play_twice() for keys in played.transcript.keys.values()]
    assert_unrelated([key for keys in announced for key in (keys.channel, keys.mask)])


def test_revealed_secret_is_none_of_the_hidden_keys():
    """The coordinator learns a seed or a mask key. With both, it could unmask that site's update."""
    played = MemoryRound(ROSTER, dropouts={ROSTER.names[0]: Phase.UPDATE}).run()
    for name, keys in played.transcript.keys.items():
        secret = revealed_secret(played, name)
        public = X25519PrivateKey.from_private_bytes(secret).public_key().public_bytes_raw()
        is_seed = played.transcript.seed_hash(secret, name) == keys.seed_hash
        assert [is_seed, public == keys.mask, public == keys.channel].count(True) == 1


def test_each_encryption_has_a_key_and_nonce_of_its_own():
    """AES-GCM adds a keystream to the plaintext, and only the same key and nonce repeat it."""
    keystreams = []
    for played in play_twice():
        for dealer, recipient in itertools.permutations(ROSTER.names, 2):
            index = [name for name in ROSTER.names if name != dealer].index(recipient)
            sealed = played.transcript.piece(Phase.SHARES, dealer, index, SEALED_BYTES)
            plain = played.sites[recipient]._held[dealer]
            keystreams.append(int.from_bytes(sealed[: len(plain)]) ^ int.from_bytes(plain))
    assert len(set(keystreams)) == len(keystreams) == 2 * 4 * 3


def test_shamir_coefficients_are_fresh():
    """With a threshold of 3, the share at x is ``secret + linear * x + quadratic * x^2``."""
    coefficients = []
    for shares in twice(lambda: shamir.split(bytes(32), 3, [1, 2])):
        first, second = map(int.from_bytes, shares)
        quadratic = (second - 2 * first) * pow(2, -1, shamir.PRIME) % shamir.PRIME
        linear = (first - quadratic) % shamir.PRIME
        coefficients += [linear, quadratic]
    assert_unrelated([value.to_bytes(shamir.SHARE_BYTES) for value in coefficients])


def test_identities_are_fresh(tmp_path):
    file = tmp_path / "site.key"
    keys = {identity.public_key for identity in twice(Identity.generate)}
    for _ in range(2):
        keys.add(create_identity(file).public_key)
        file.unlink()
    assert len(keys) == 4
