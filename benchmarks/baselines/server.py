"""Run one round of a parameter server, which keeps the running sum in memory.

Reads the same JSON job as ``paper.py``, plus ``dtype``. BF16 is summed in float32 and rounded once.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

import numpy as np
from paper import client_for
from process import respond
from streaming import ArrayFile, add_object, npy_header, round_to_bf16

if TYPE_CHECKING:
    from collections.abc import Mapping


def handle(job: Mapping[str, Any]) -> dict[str, Any]:
    """Run one round."""
    client, sums = client_for(job), []
    is_bf16 = job["dtype"] == "BF16"

    def total(elements: int) -> np.ndarray:
        if not sums:
            sums.append(np.zeros(elements, np.float32))
        return sums[0]

    for key, weight in zip(job["keys"], job["weights"], strict=True):
        add_object(client, job["bucket"], {"key": key, "weight": weight}, total, is_bf16)
    mean = sums[0]
    np.divide(mean, np.float32(sum(job["weights"])), out=mean)
    if is_bf16:
        mean = round_to_bf16(mean)
    body = ArrayFile(npy_header(mean.size, mean.dtype.str), mean)
    client.put_object(Bucket=job["bucket"], Key=job["output_key"], Body=body)
    return {}


if __name__ == "__main__":
    respond(handle)
