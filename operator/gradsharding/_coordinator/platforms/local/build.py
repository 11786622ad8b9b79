"""Build the local platform."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from gradsharding._coordinator.platforms.base import Platform, PlatformHost
    from gradsharding.api.spec import RoundSpec


@dataclass(frozen=True, slots=True)
class ProgressListener:
    """A host callback that receives (shard, bytes read so far) from every running invocation."""

    callback: Callable[[int, int], object]


def build_local(_spec: RoundSpec, host: PlatformHost) -> Platform:
    """Build the subprocess platform, which needs no permission from the host."""
    from gradsharding._coordinator.platforms.local.platform import LocalPlatform
    from gradsharding._coordinator.platforms.local.pool import ReducerPool

    listener = host.offer(ProgressListener)
    return LocalPlatform(
        on_progress=listener.callback if listener else None, pool=host.offer(ReducerPool)
    )
