"""Create and inspect Linux memory cgroups, versions 1 and 2.

Each owner keeps its cgroups in one directory, ``gradsharding-<pid>-<token>``, so that a later
process can clean up after an owner that was killed. That directory is a child of this process's
cgroup, or a sibling if that cgroup sets no limit, so that the caller's limits cover its functions.
"""

import contextlib
import itertools
import os
import re
import secrets
import time
from dataclasses import dataclass
from pathlib import Path

OWNED = re.compile(r"gradsharding-([0-9]+)-[0-9a-f]+")

V2_LIMITS = ("memory.max", "memory.high", "cpu.max", "cpuset.cpus")
"""The limits that a sibling cgroup would escape. ``pids.max`` is left out, because systemd sets it
for every unit by default."""

UNLIMITED = 1 << 62
"""Version 1 reports the absence of a limit as a number above this."""

CHARGE_SLACK = 1 << 20
"""The kernel charges pages in batches, so a cgroup's peak may stay this far below its limit."""


@dataclass(frozen=True, slots=True)
class Dialect:
    """The file names of one cgroup version. ``events`` is the file that counts ``oom_kill``."""

    kind: str
    limit: str
    swap_limit: str
    swap_includes_memory: bool
    events: str
    usage: str


V1 = Dialect(
    "cgroup-v1",
    "memory.limit_in_bytes",
    "memory.memsw.limit_in_bytes",
    True,
    "memory.oom_control",
    "memory.usage_in_bytes",
)
V2 = Dialect("cgroup-v2", "memory.max", "memory.swap.max", False, "memory.events", "memory.current")


class CgroupOwner:
    """This process's directory of memory cgroups in ``parent``. Methods may raise OSError."""

    def __init__(self, parent: Path, dialect: Dialect) -> None:
        self.kind = dialect.kind
        self._dialect = dialect
        self._parent = parent
        self._folder = parent / f"gradsharding-{os.getpid()}-{secrets.token_hex(4)}"
        self._numbers = itertools.count()

    def create(self, limit_bytes: int) -> Path:
        """Create an empty cgroup limited to ``limit_bytes`` of memory and no swap."""
        if not self._folder.exists():
            self._folder.mkdir()
            if self._dialect is V2:
                (self._folder / "cgroup.subtree_control").write_text("+memory")
        cgroup = self._folder / str(next(self._numbers))
        cgroup.mkdir()
        (cgroup / self._dialect.limit).write_text(str(limit_bytes))
        swap = cgroup / self._dialect.swap_limit
        if swap.exists():
            swap.write_text(str(limit_bytes) if self._dialect.swap_includes_memory else "0")
        return cgroup

    def oom_kills(self, cgroup: Path) -> int:
        """Return the number of processes that the OOM killer has killed in a cgroup."""
        return self._counter(cgroup, "oom_kill")

    def reached_limit(self, cgroup: Path) -> bool:
        """Whether a cgroup hit its own limit. ``oom_kills`` also counts kills by outer limits."""
        if self._dialect is V2:
            return self._counter(cgroup, "oom") > 0
        peak = int((cgroup / "memory.max_usage_in_bytes").read_text())
        return peak + CHARGE_SLACK >= int((cgroup / self._dialect.limit).read_text())

    def is_enforcing(self, held_bytes: int) -> bool:
        """Whether the kernel charges a running process's memory, and would kill it at the limit."""
        return any(
            int((cgroup / self._dialect.usage).read_text()) >= held_bytes
            and not self._counter(cgroup, "oom_kill_disable")  # it would hang instead
            for cgroup in self._folder.glob("*/")
        )

    def outer_limits(self) -> list[tuple[int, Path]]:
        """List the memory limits above this directory, in bytes, with the files that set them."""
        files = (folder / self._dialect.limit for folder in self._folder.parents)
        return [
            (int(value), file)
            for file in files
            if (value := _setting(file)).isdecimal() and int(value) < UNLIMITED
        ]

    def close(self) -> None:
        """Remove the directory and its cgroups, except those with live processes."""
        _remove_tree(self._folder)

    def sweep(self) -> None:
        """Remove the directories of dead owners."""
        for folder in self._parent.glob("gradsharding-*"):
            match = OWNED.fullmatch(folder.name)
            if match and not _alive(int(match.group(1))):
                _remove_tree(folder)

    def _counter(self, cgroup: Path, name: str) -> int:
        events = (cgroup / self._dialect.events).read_text()
        match = re.search(rf"^{name} ([0-9]+)$", events, re.MULTILINE)
        return int(match.group(1)) if match else 0


def owners() -> list[CgroupOwner]:
    """List candidate locations for memory cgroups, best first. Permissions are not checked."""
    try:
        memberships, mounts = (
            Path("/proc/self", name).read_text(encoding="utf-8", errors="surrogateescape")
            for name in ("cgroup", "mountinfo")
        )
    except FileNotFoundError:  # not Linux
        return []
    return [CgroupOwner(parent, dialect) for parent, dialect in places(memberships, mounts)]


def places(memberships: str, mounts: str) -> list[tuple[Path, Dialect]]:
    """Find candidate directories and their versions in /proc/self/cgroup and mountinfo text.

    In version 2, a non-root cgroup that contains processes cannot delegate controllers. Its parent,
    which systemd delegates to users, is therefore the second choice, unless moving there would
    escape a limit.
    """
    found: list[tuple[Path, Dialect]] = []
    for line in memberships.splitlines():
        _, controllers, path = line.split(":", 2)
        dialect = None
        if not controllers:
            dialect = V2
        elif "memory" in controllers.split(","):
            dialect = V1
        mount = _mount(mounts, dialect) if dialect else None
        if dialect is None or mount is None:
            continue
        root, point = mount
        if path != root and not path.startswith(root.rstrip("/") + "/"):
            continue  # the mount exposes a different subtree
        own = Path(point, path[len(root.rstrip("/")) :].lstrip("/"))
        found.append((own, dialect))
        is_limited = any(_setting(own / name) not in ("", "max") for name in V2_LIMITS)
        if dialect is V2 and own != Path(point) and not is_limited:
            found.append((own.parent, dialect))
    return found


def remove(cgroup: Path) -> None:
    """Remove a cgroup, retrying briefly while the kernel releases its last process.

    If that takes longer, the owner's ``close`` removes it.
    """
    for _ in range(10):
        try:
            cgroup.rmdir()
        except FileNotFoundError:
            return
        except OSError:
            time.sleep(0.01)
        else:
            return


def _mount(mounts: str, dialect: Dialect) -> tuple[str, str] | None:
    """Return the root and mount point of this version's memory hierarchy."""
    for line in mounts.splitlines():
        before, _, after = line.partition(" - ")
        fields = before.split(" ")
        kind = after.split(" ")
        if dialect is V2 and kind[0] == "cgroup2":
            return fields[3], fields[4]
        if dialect is V1 and kind[0] == "cgroup" and "memory" in kind[2].split(","):
            return fields[3], fields[4]
    return None


def _setting(file: Path) -> str:
    """Return the first word of a control file, or "" if its controller is not enabled."""
    try:
        return file.read_text(encoding="utf-8").strip().partition(" ")[0]
    except OSError:
        return ""


def _remove_tree(folder: Path) -> None:
    for cgroup in folder.glob("*/"):
        remove(cgroup)
    with contextlib.suppress(OSError):
        folder.rmdir()


def _alive(pid: int) -> bool:
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except OSError:
        return True
    return True
