"""Let reducers fold one part while they upload another, until that seems to harm one. No I/O."""

from gradsharding._coordinator.execution.call import Call
from gradsharding._coordinator.execution.race import End
from gradsharding._coordinator.planning.sizing.memory import Sizing
from gradsharding._coordinator.platforms.base import (
    FunctionFailed,
    OutOfMemory,
    StoreFailed,
    TimedOut,
)


class SecondBuffer:
    """One round's use of a second part buffer in functions of ``memory_mib``."""

    def __init__(self, memory_mib: int) -> None:
        self._memory_mib = memory_mib
        self._is_allowed = True
        self.lacked_memory = False
        """Whether a function with such a buffer has run out of memory."""

    def added_to(self, call: Call) -> Sizing:
        """Return a call's sizing, with the buffer if that helps and fits."""
        if self._is_allowed and len(call.parts) > 1:
            return call.plan.with_second_buffer(call.sizing, self._memory_mib)
        return call.sizing

    def takes_blame(self, call: Call, end: End) -> bool:
        """Return whether the buffer can explain how a call ended, and if so, add no more.

        A crash counts, because a platform cannot always tell that it was an out-of-memory kill. So
        does a timeout, because folding during the first upload slows that upload down.
        """
        if not call.sizing.has_second_buffer or isinstance(end, StoreFailed):
            return False
        if not isinstance(end, OutOfMemory | FunctionFailed | TimedOut):
            return False
        self._is_allowed = False
        self.lacked_memory |= isinstance(end, OutOfMemory)
        return True
