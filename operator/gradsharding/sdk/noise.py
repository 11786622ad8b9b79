"""Read the secret from which differential privacy noise is derived."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING

from gradsharding.errors import ResourceError
from gradsharding.planning.noise import MIN_SECRET_BYTES
from gradsharding.sdk.arguments import check_text

if TYPE_CHECKING:
    from gradsharding.api.spec import RoundSpec

VARIABLE = "GRADSHARDING_NOISE_SECRET"


def secret_for(spec: RoundSpec, given: str | None = None) -> bytes | None:
    """Return the given secret, else the environment's, else the one in the resource's file.

    Returns None if the round adds no noise. Raises ResourceError if the secret is missing or too
    short.
    """
    check_text("noise_secret", given)
    if spec.aggregation.noise is None:
        return None
    source, name = "noise_secret", spec.aggregation.noise.secret_name
    if given is None:
        source, given = VARIABLE, os.environ.get(VARIABLE, "")
        if not given.strip() and name is not None and name in spec.secrets:
            source, given = f"key noise of Secret {name}", spec.secrets.require(name, "noise")
    secret = given.strip().encode()
    if len(secret) < MIN_SECRET_BYTES:
        problem = f"has {len(secret)} characters" if secret else "is not set"
        raise ResourceError(
            f"spec.aggregation.noise requires a secret of at least {MIN_SECRET_BYTES} characters "
            f"in {source}, which {problem}. Generate one with `openssl rand -hex 32`, store it, "
            "and keep it private"
        )
    return secret
