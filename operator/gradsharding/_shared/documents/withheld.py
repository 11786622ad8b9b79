"""The ETags of unusable updates, which the pointer of a series with noise leaves out.

An ETag is an MD5, against which a member could test a guess of another's update. The list is
therefore stored where only the bucket's credentials can read it, under a name that the pointer has.
A URL file leads to a list of only its site's ETags, and an access document contains them.
"""

import json
from collections.abc import Sequence

from gradsharding._shared.documents.shapes import DocumentError, list_of, load, record, text


def withheld_key(pointer_key: str, name: str) -> str:
    """Return the key of a list. It is a hidden file, which rounds never copy as a config file."""
    return f"{pointer_key}.unusable/.{name}.json"


def own_withheld_key(pointer_key: str, client: str) -> str:
    """Return the key of a site's own list. It is fixed, because a URL file is signed in advance."""
    return withheld_key(pointer_key, f"of-{client}")


def withheld_json(etags: Sequence[str]) -> bytes:
    """Serialize a list."""
    return json.dumps({"version": 1, "etags": list(etags)}).encode()


def parse_withheld(body: bytes) -> tuple[str, ...]:
    """Return the ETags in a list. A damaged one has none."""
    try:
        return tuple(load(body, record({"etags": list_of(text)}))["etags"])
    except DocumentError:
        return ()
