"""Count the bytes that each client of a round uploads and downloads.

Neither plans nor manifests record the size of an update's file. An encoded update counts with the
data of its aggregated tensors, and any other with the output's size, less the copied tensors.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import TYPE_CHECKING, Any

from gradsharding_reducer.task import OutputKind

if TYPE_CHECKING:
    from collections.abc import Mapping, Sequence

    from gradsharding._coordinator.planning.plan import Plan


@dataclass(frozen=True, slots=True)
class ClientBytes:
    """The bytes that one client transfers in a round.

    Attributes:
        upload: The mean size of an update.
        download: The size of the patch if the round writes one, otherwise of the model.
        model: The size of the model, which a client without the previous one downloads.
        is_patch: Whether `download` is a patch.
    """

    upload: int
    download: int
    model: int
    is_patch: bool


def planned_bytes(plan: Plan) -> ClientBytes:
    """Count the bytes of a plan that aggregates."""
    model = (
        sum(file.header_length for file in plan.files) or plan.header_length
    ) + plan.layout.size
    patch = next((sum(output.sizes) for output in plan.outputs_of(OutputKind.PATCH)), None)
    encoded = [participant.encoded_bytes for participant in plan.participants]
    return _client_bytes(encoded, model, plan.layout.bytes_copied, patch)


def recorded_bytes(document: Mapping[str, Any]) -> ClientBytes | None:
    """Count the bytes of a manifest. Return None for a failed round or without valid sizes."""
    lists = (document.get(name) for name in ("participants", "unchosen"))
    encoded = [_size(row) for rows in lists if isinstance(rows, list) for row in rows]
    model, copied, patch = (_size(document.get(name)) for name in ("output", "copied", "patch"))
    return _client_bytes(encoded, model, copied or 0, patch) if model and encoded else None


def sampled_download(patch: int, model: int, share: float, max_patches: int) -> int:
    """Return the mean download of a site that each round samples with probability ``share``.

    It fetches every patch since its last round, or else the model: if that is smaller, or if it
    would need more than ``max_patches``.
    """
    saved = 0.0
    for patches in range(1, max_patches + 1):
        probability = share * (1 - share) ** (patches - 1)
        saved += probability * max(0, model - patches * patch)
    return round(model - saved)


def _client_bytes(
    encoded: Sequence[int | None], model: int, copied: int, patch: int | None
) -> ClientBytes:
    total = sum(size or max(0, model - copied) for size in encoded)
    return ClientBytes(total // len(encoded), patch or model, model, patch is not None)


def _size(row: object) -> int | None:
    match row:
        case {"bytes": int(size)} if 0 < size < 2**63:
            return size
    return None
