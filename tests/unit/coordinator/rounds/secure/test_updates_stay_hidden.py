"""The bucket's owner keeps every object ever stored, and removes every mask that it can derive."""

import base64
import json
from contextlib import suppress

import numpy as np
import pytest
import safetensors.numpy
from cryptography.hazmat.primitives.asymmetric.x25519 import X25519PrivateKey
from support.masks import add_streams
from support.round_kit import PREFIX
from support.secure_kit import CONTEXT, make_roster
from support.secure_rounds import Coordinator, Sites, secure_spec

from gradsharding._shared.secure import shamir
from gradsharding._shared.secure.phases import Phase, message_key, published_key
from gradsharding._shared.secure.transcript import Transcript

ROSTER = make_roster(7, threshold=4)
LATE, SILENT, OTHER = ROSTER.names[1::2]
TENSOR, INDEX = "layer.weight", 1


@pytest.fixture
def stored(store):
    """Every version of every object, by key, including those that were deleted since."""
    versions = {}

    def keep(_op, key):
        with store.lock, suppress(KeyError):
            versions.setdefault(key, set()).add(store.content("federation").objects[key].body)

    store.after = keep
    return versions


def only(versions):
    (body,) = versions
    return body


def derivable_masks(stored):
    """Return, by site, the masks in its update that follow from all Reveal messages ever written."""
    transcript = Transcript(ROSTER, 1)
    for phase in list(Phase)[:-1]:
        transcript.add(only(stored[published_key(PREFIX, phase)]))
    keys = {name: message_key(PREFIX, Phase.REVEAL, name) for name in ROSTER.names}
    reveals = {
        transcript.position(name): base64.b64decode(json.loads(only(stored[key]))["signed"])[64:]
        for name, key in keys.items()
        if key in stored
    }
    weights, size = shamir.lagrange_weights(list(reveals)), shamir.SHARE_BYTES
    names = transcript.took_part(Phase.SHARES)
    masks = {name: set() for name in names}
    for index, name in enumerate(names):
        secret = shamir.combine([one[index * size :][:size] for one in reveals.values()], weights)
        key = X25519PrivateKey.from_private_bytes(secret)
        if transcript.seed_hash(secret, name) == transcript.keys[name].seed_hash:
            masks[name].add(transcript.self_mask(secret, name, CONTEXT))
        if key.public_key().public_bytes_raw() == transcript.keys[name].mask:
            for other in set(names) - {name}:
                mask = transcript.pair_mask(key, name, other, CONTEXT)
                masks[name].add(mask)
                masks[other].add(type(mask)(mask.key, -mask.sign))
    return masks


def without(stored, name, masks):
    """Return a site's words without these masks."""
    body = only(stored[message_key(PREFIX, Phase.UPDATE, name)])
    words = safetensors.numpy.load(body)[TENSOR].reshape(-1).copy()
    add_streams(words, list(masks), INDEX, 0, subtract=True)
    return words.view(np.int32)


@pytest.mark.parametrize("leaves", [None, Phase.SHARES, Phase.CONFIRM, Phase.REVEAL])
def test_removing_every_revealed_mask_recovers_no_update(bucket, stored, leaves):
    dropouts = {LATE: Phase.UPDATE, SILENT: Phase.UPDATE, OTHER: leaves}
    sites = Sites(bucket, ROSTER, dropouts=dropouts)
    coordinator = Coordinator(bucket, secure_spec(ROSTER))
    coordinator.run(sites, until=Phase.CONFIRM)
    del sites.dropouts[LATE]
    assert coordinator.run(sites).finished.succeeded

    masks, own = derivable_masks(stored), sites.kit.streams
    plain = {name: without(stored, name, streams) for name, streams in own.items()}
    rest = {name: without(stored, name, masks[name]) for name in own}
    everything = b"".join(body for versions in stored.values() for body in versions)
    everything += b"".join(task.to_json() for task in coordinator.platform.tasks)
    for name, words in rest.items():
        delta = sites.deltas[name][TENSOR].reshape(-1)
        np.testing.assert_allclose(plain[name] / 2**30 * 8 * 7, delta, atol=1e-7)
        # Uniform noise: six standard deviations of both figures for 3,000 words.
        assert abs(np.corrcoef(words, delta)[0, 1]) < 0.11
        assert abs(np.abs(words / 2**31).mean() - 0.5) < 0.032
        hidden = set(own[name]) - masks[name]
        assert masks[name] < set(own[name])
        assert not any(mask.key.encode() in everything for mask in hidden)
        assert delta[:8].tobytes() not in everything
        assert plain[name][:8].tobytes() not in everything

    # The attack is complete: it gives the survivors' sum, and leaves one mask on the late update.
    survivors = own.keys() - {LATE}
    assert (sum(rest[n] for n in survivors) == sum(plain[n] for n in survivors)).all()
    assert len(set(own[LATE]) - masks[LATE]) == 1
