"""The sizes of the parts that sites upload and the ranges that they download. No I/O.

Clients and the cost estimate share this rule. Stores bill each request, so requests grow with the
file. Both directions are streamed, so a larger request needs no more memory.
"""

_MIB = 1 << 20

MAX_PARTS = 10_000
MAX_PUT_BYTES = 5 << 30
"""S3's upload limits."""

PORTABLE_PARTS = 1_000
"""Scaleway's limit. No request reveals a store's limit, so default sizes stay within this one."""

_REQUESTS = 32
"""Enough to keep all connections busy until near the end, and for a break to repeat little."""
_AWS_PARTS = 8
"""Two for each connection. AWS bills a part like 12 ranges, and has no gateway that limits it."""
_MAX_PART_BYTES = 64 * _MIB
"""Gateways often limit a request's body to 100 MB."""
_MAX_RANGE_BYTES = 256 * _MIB
_MIN_PATCH_PIECE_BYTES = _MIB


class Default(int):
    """The default of a size argument, which grows with the file. A caller's own number does not."""


PART_BYTES = Default(16 * _MIB)
"""The smallest part of an upload."""

PIECE_BYTES = Default(8 * _MIB)
"""The unit in which a download is recorded and verified. A range consists of whole pieces."""


def part_size(size: int, requested: int = PART_BYTES, *, is_on_aws: bool = False) -> int:
    """Return the size of the parts in which a file of ``size`` bytes is uploaded.

    ``is_on_aws`` says that the parts go to AWS S3 itself, without a proxy.
    """
    requests = _AWS_PARTS if is_on_aws else _REQUESTS
    grown = min(_grown(size, _MIB, requests), _MAX_PART_BYTES)
    part = max(grown, portable_part(size)) if isinstance(requested, Default) else 0
    return max(part, int(requested), _divide_up(size, MAX_PARTS))


def portable_part(size: int) -> int:
    """Return the smallest part that keeps a file within PORTABLE_PARTS, or else S3's largest."""
    return min(_divide_up(size, PORTABLE_PARTS), MAX_PUT_BYTES)


def range_size(size: int, piece: int = PIECE_BYTES) -> int:
    """Return the size of the ranges in which a file of ``size`` bytes is downloaded."""
    return _grown(size, piece) if isinstance(piece, Default) else piece


def patch_piece_size(size: int, piece: int = PIECE_BYTES) -> int:
    """Return a patch's piece size. It is small, since the last pieces are applied afterwards."""
    small = max(size // _REQUESTS, _MIN_PATCH_PIECE_BYTES)
    return small if small < piece else piece


def _grown(size: int, unit: int, requests: int = _REQUESTS) -> int:
    wanted = min(_divide_up(size, requests), _MAX_RANGE_BYTES)
    return max(1, _divide_up(wanted, unit)) * unit


def _divide_up(size: int, divisor: int) -> int:
    return -(-size // divisor)
