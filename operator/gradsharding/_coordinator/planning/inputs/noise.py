"""Derive the scale and key of a round's noise. The task builder supplies the secret.

The key is an HMAC of every input to the noiseless mean. The same sum therefore always gets the same
noise, and a different sum gets independent noise. The noise can neither be cancelled by subtracting
two outputs nor averaged away by repeating a round.
"""

import hashlib
import hmac
from collections.abc import Iterable, Sequence
from typing import Any

from gradsharding_reducer.task import WEIGHTS, Noise, canonical_json

MIN_SECRET_BYTES = 16
"""Minimum length of a noise secret."""


def sigma(multiplier: float, max_norm: float, updates: int) -> float:
    """Return the standard deviation of the noise on the mean of equally weighted updates.

    On their sum it is ``multiplier * max_norm`` (McMahan et al., 2018).
    """
    return multiplier * max_norm / updates


def identity(
    updates: Iterable[tuple[str, str, str | None]],
    base: str | None,
    content: str,
    layout: Any,
    max_norm: float,
    multiplier: float,
    discounts: Sequence[float] = (),
) -> bytes:
    """Serialize the inputs that determine the noise. Changing this format changes all noise.

    ``updates`` are (key, ETag, version) tuples, and ``base`` is the ETag of the model that they are
    clipped against. Sharding and the optimizer step are excluded. So is the base of ``Deltas``,
    whose mean does not depend on it, and so are the updates' ``discounts`` if all are 1.
    """
    return canonical_json(
        {
            "updates": [list(update) for update in updates],
            "base": base if content == WEIGHTS else None,
            "content": content,
            "layout": layout,
            "max_norm": max_norm,
            "multiplier": multiplier,
            **(
                {"discounts": list(discounts)}
                if any(discount != 1 for discount in discounts)
                else {}
            ),
        }
    )


def keyed(secret: bytes, identity: bytes, sigma: float) -> Noise:
    """Derive the noise parameters that are sent to functions."""
    return Noise(hmac.new(secret, identity, hashlib.sha256).hexdigest(), sigma)
