"""Check a finished series. Every check yields one message per violation."""

from itertools import pairwise

from chaos.history import MANIFEST_SUFFIX
from support.e2e.training import NAMES, POINTER, model_key

from gradsharding._tools.verification.verify import verify
from gradsharding.errors import RoundFailed

VECTORS = ("momentum", "variance")
STATES = ("Collecting", "Aggregating", "Finished")


def state_keys(number):
    return {name: f"training/{number}/state/{name}.safetensors" for name in VECTORS}


def update_keys(number):
    return [f"training/{number}/updates/{name}.safetensors" for name in NAMES]


def round_keys(number):
    """Return the keys of a round's updates, model and state."""
    return [*update_keys(number), model_key(number), *state_keys(number).values()]


def check_outputs(bucket, rounds):
    """Check that every model and state vector is bit-identical to the reference."""
    for number in range(1, rounds + 1):
        try:
            difference = verify(bucket, bucket, model_key(number)).difference
        except RoundFailed as error:
            yield f"round {number} cannot be verified: {error}"
            continue
        if difference is not None:
            yield f"round {number} differs from the reference: {difference}"


def check_commits(history, rounds):
    """Check that every round, and no other, was committed once with all clients' updates.

    A request whose response was lost may store the manifest again, but only for the same commit.
    """
    for number in range(1, rounds + 1):
        key = model_key(number)
        models, manifests = history.get(key, []), history.get(key + MANIFEST_SUFFIX, [])
        if not models or not manifests:
            yield f"round {number} was skipped"
        elif any(version.etag is None for version in (*models, *manifests)):
            yield f"round {number}: its model or manifest was deleted"
        elif len(models) > 1:
            yield f"round {number}: its model was written {len(models)} times"
        elif len({_commit(version.document) for version in manifests}) > 1:
            yield f"round {number}: its manifests describe different commits"
        else:
            yield from _check_manifest(history, number, manifests[-1].document)
    if model_key(rounds + 1) in history:
        yield f"round {rounds + 1} ran after the end of the series"


def _commit(manifest):
    return manifest["round"], manifest["plan"]["sha256"], _etag(manifest["output"])


def _check_manifest(history, number, manifest):
    if [one["key"] for one in manifest["participants"]] != update_keys(number):
        yield f"round {number} did not aggregate exactly its clients' updates"
    written = {one["key"]: _etag(one) for one in (manifest["output"], *manifest["state"])}
    for key in (model_key(number), *state_keys(number).values()):
        current = _current(history, key)
        if current is None or written.get(key) != current.etag:
            yield f"round {number}: {key} is not the object in its manifest"


def check_chain(history, rounds):
    """Check that every round read the final version of the previous round's model and state."""
    for number in range(1, rounds + 1):
        manifest = _current(history, model_key(number) + MANIFEST_SUFFIX)
        if manifest is None:
            continue  # check_commits reports it
        read = {"model": manifest.document["base"], **(manifest.document["state_before"] or {})}
        keys = {"model": model_key(number - 1), **(state_keys(number - 1) if number > 1 else {})}
        for name in sorted({*read, *keys}):
            pinned, current = read.get(name), _current(history, keys.get(name))
            found = pinned and (pinned["key"], _etag(pinned), pinned["version_id"])
            if current is None or found != (keys[name], current.etag, current.id):
                yield f"round {number} did not start from the {name} of round {number - 1}: {found}"


def check_pointer(history, rounds):
    """Check that the pointer announced each round with the right model and never went back."""
    pointers = [version.document for version in history.get(POINTER, [])]
    if not pointers or any(one is None or one["state"] not in STATES for one in pointers):
        yield "the pointer was missing, deleted or Failed"
        return
    positions = [(one["round"], STATES.index(one["state"])) for one in pointers]
    for earlier, later in pairwise(positions):
        if later < earlier:
            yield f"the pointer went back from {_describe(earlier)} to {_describe(later)}"
    for number in range(1, rounds + 1):
        if (number, 0) not in positions:
            yield f"the pointer never announced round {number}"
    if positions[-1] != (rounds, STATES.index("Finished")):
        yield f"the pointer ended at {_describe(positions[-1])}"
    offered = {}
    for pointer, position in zip(pointers, positions, strict=True):
        offered[position] = max(offered.get(position, 0), _due_model(pointer))
        key = model_key(offered[position])
        model, current = pointer["model"], _current(history, key)
        if not model or current is None or (model["key"], _etag(model)) != (key, current.etag):
            yield f"the pointer named the wrong model at {_describe(position)}"


def _due_model(pointer):
    """Return the round whose model a pointer must name."""
    number = pointer["round"]
    # A round that commits before the operator has closed it is closed with its own model.
    is_own = pointer["model"] and pointer["model"]["key"] == model_key(number)
    if pointer["state"] == "Finished" or (pointer["state"] == "Aggregating" and is_own):
        return number
    return number - 1


def _current(history, key):
    """Return the newest version of a key, or None if the key does not exist."""
    versions = history.get(key)
    return versions[-1] if versions and versions[-1].etag is not None else None


def _etag(reference):
    return reference["etag"].strip('"')


def _describe(position):
    return f"round {position[0]} {STATES[position[1]]}"
