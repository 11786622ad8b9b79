"""Read the pooling mode of a sentence-transformers model, which no tensor shows."""

import re

from gradsharding.formats.json_text import json_fields

POOLING_CONFIG = re.compile(r"[0-9]{1,2}_Pooling/config\.json")
POOLING_GLOB = "[0-9]*_Pooling/config.json"

_FLAGS = {
    "pooling_mode_cls_token": "cls",
    "pooling_mode_max_tokens": "max",
    "pooling_mode_mean_tokens": "mean",
    "pooling_mode_mean_sqrt_len_tokens": "mean_sqrt_len_tokens",
    "pooling_mode_weightedmean_tokens": "weightedmean",
    "pooling_mode_lasttoken": "lasttoken",
}
"""Earlier versions have a flag for each mode, and concatenate the modes in this order."""


def pooling_of(body: bytes) -> str:
    """Describe a pooling config in the same words for all versions. Empty if it is unreadable."""
    config = json_fields(body)
    if not config:
        return ""
    flagged = [mode for flag, mode in _FLAGS.items() if config.get(flag)]
    stated = config.get("pooling_mode") or flagged or "mean"
    modes = stated if isinstance(stated, list) else [stated]
    text = "+".join(mode for mode in modes if isinstance(mode, str))[:100]
    return text if config.get("include_prompt", True) else f"{text} without the prompt"
