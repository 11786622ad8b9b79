"""Word the remedies for functions that cannot keep their parts in temporary files. No I/O."""

from gradsharding._coordinator.planning.sizing.memory import MAX_MEMORY_MIB
from gradsharding._coordinator.platforms.base import FunctionSpec


def disk_need(function: FunctionSpec) -> str:
    """Say why the functions need a disk, since no setting of the round asks for one."""
    return (
        f"the round's parts do not fit in {function.memory_mib} MiB of memory, so each function "
        f"needs {function.disk_mib} MiB of temporary files"
    )


def or_more_memory(remedy: str, function: FunctionSpec) -> str:
    """Add to a platform's remedy the memory that makes the files unnecessary, if there is one."""
    needed = function.memory_mib_without_files
    if not function.disk_mib or not function.memory_mib < needed <= MAX_MEMORY_MIB:
        return remedy
    return f"{remedy}, or avoid the files by raising spec.function.memoryMiB to {needed}"
