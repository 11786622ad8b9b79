"""Say what a model lacks because its round did not aggregate every tensor."""

from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.text import abbreviate


def describe_local_tensors(manifest: Manifest) -> str | None:
    """Name the patterns of the tensors that stay at the sites, or return None if there are none."""
    verbs = {"exclude": "match", "include": "do not match"}
    conditions = [
        f"{verb} {abbreviate(manifest.selection[kind], 3, repr)}"
        for kind, verb in verbs.items()
        if kind in manifest.selection
    ]
    if not conditions:
        return None
    effect = "has only their initial values" if "copied" in manifest.document else "lacks them"
    return f"the tensors that {' or '.join(conditions)} stay at the sites, so this model {effect}"
