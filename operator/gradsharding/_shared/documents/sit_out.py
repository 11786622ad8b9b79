"""The notice that a site stores instead of its update, in order to sit a plain round out.

It uses the update's key, so it needs no further URL or permission, and retention deletes it like an
update. It is a safetensors file without tensors, which earlier releases reject under any weighting.
"""

import hashlib

NOTICE_BYTES = 56
"""No file with a tensor is this small, so a listing shows which objects are worth checking."""

_START = (NOTICE_BYTES - 8).to_bytes(8, "little") + b'{"__metadata__":{"sits_out":"'
_END = b'"}}'


def notice_for(attempt: str) -> bytes:
    """Build a notice. Each ``attempt`` gives another ETag, by which a retry tells old from new."""
    digits = NOTICE_BYTES - len(_START) - len(_END)
    tag = hashlib.sha256(attempt.encode()).hexdigest()[:digits]
    return _START + tag.encode() + _END


def is_notice(body: bytes) -> bool:
    """Check whether the content of an object is a notice."""
    return len(body) == NOTICE_BYTES and body.startswith(_START) and body.endswith(_END)
