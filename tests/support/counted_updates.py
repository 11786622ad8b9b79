"""A series with late updates, whose models show exactly which updates they contain.

Each member has one element per round. Its update for a round is 1 there, and 0 elsewhere.
"""

import numpy as np
from support.member_series import with_members
from support.round_kit import output_tensors
from support.small_updates import weights

from gradsharding._coordinator.rounds.results import committed_manifest
from gradsharding.api.series import parse_series

MEMBERS = "north", "south", "west"
ROUNDS = 8
_SHAPE = len(MEMBERS), ROUNDS + 1


def late_series(max_staleness=2, exponent=0, min_count=1, aggregation=None, **changes):
    policy = {"maxStaleness": max_staleness, "exponent": exponent}
    document = with_members(MEMBERS, rounds=ROUNDS, lateUpdates=policy, **changes)
    template = document["spec"]["template"]
    template["updates"] = template["updates"] | {"minCount": min_count}
    template["aggregation"] = aggregation or {}
    del template["output"]["statePrefix"]
    return parse_series(document)


def put_initial_model(bucket):
    bucket.put("digits/0.safetensors", weights(0, w=np.zeros(_SHAPE, "f4")))


def key_of(member, origin):
    return f"digits/{origin}/updates/{member}.safetensors"


def deliver(bucket, member, origin, value=1.0, content="Deltas", version=0):
    """Upload an update. Another ``version`` has the same values but another ETag."""
    delta = np.zeros(_SHAPE, "f4")
    delta[MEMBERS.index(member), origin] = value
    bucket.put(key_of(member, origin), weights(0, content, {"version": str(version)}, w=delta))


def added(bucket, spec):
    """Return what a committed round added to its base, by (member, origin)."""
    keys = spec.output.key, spec.aggregation.base.key
    model, base = (output_tensors(bucket, key)["w"] for key in keys)
    step = model - base
    return {(MEMBERS[m], int(n)): float(step[m, n]) for m, n in np.argwhere(step)}


def contributions(bucket, spec):
    """Return the staleness of each update in a round's manifest, by (member, origin)."""
    manifest = committed_manifest(bucket, spec.output.key)
    return {(one.member, one.origin): one.staleness for one in manifest.contributions}
