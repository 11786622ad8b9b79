"""Warn about a model file that the safetensors library cannot open on this machine.

For PyTorch, that library maps the whole file privately and writably. By default, Linux refuses such
a mapping if it exceeds RAM plus swap, although no page is ever written. Other overcommit modes and
``ulimit -v`` set other limits, so the kernel is asked instead of predicted.
"""

import logging
import mmap
import sys

log = logging.getLogger("gradsharding.client")


def warn_if_unmappable(key: str, size: int) -> None:
    """Log a warning if the object is a safetensors file that is too large to map."""
    if key.endswith(".safetensors") and not _can_map(size):
        log.warning(
            "the model %r has %.1f GB, more than this machine can map, so from_pretrained will "
            "fail to open it as one file: download it as shards, with --shard-size 5GB or "
            'shard_size="5GB"',
            key,
            size / 10**9,
        )


def _can_map(size: int) -> bool:
    if sys.platform != "linux" or not size:
        return True
    try:
        mmap.mmap(-1, size, flags=mmap.MAP_PRIVATE).close()  # untouched, so it uses no memory
    except OSError, OverflowError:
        return False
    return True
