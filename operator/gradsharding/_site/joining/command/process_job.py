"""End a command's processes on Windows, even if ``join`` is killed. Elsewhere this does nothing.

A process and all that it starts belong to one Job Object. Windows kills them when the job's last
handle closes, and only ``join`` holds one. See
https://learn.microsoft.com/windows/win32/procthread/job-objects.
"""

import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager

if sys.platform == "win32":
    import ctypes
    from ctypes import wintypes

    CREATION_FLAGS = 0x4
    """CREATE_SUSPENDED: a running launcher could start its workers before it is in the job."""

    _EXTENDED_LIMIT_INFORMATION = 9
    _KILL_ON_JOB_CLOSE = 0x2000

    _kernel32 = ctypes.WinDLL("kernel32")
    _kernel32.CreateJobObjectW.restype = wintypes.HANDLE
    _ntdll = ctypes.WinDLL("ntdll")

    class _Limits(ctypes.Structure):
        """JOBOBJECT_EXTENDED_LIMIT_INFORMATION, of which only ``flags`` is used."""

        _fields_ = (
            ("time_limits", ctypes.c_int64 * 2),
            ("flags", wintypes.DWORD),
            ("working_set_limits", ctypes.c_size_t * 2),
            ("process_limit", wintypes.DWORD),
            ("affinity", ctypes.c_size_t),
            ("scheduling", wintypes.DWORD * 2),
            ("io_counters", ctypes.c_uint64 * 6),
            ("memory", ctypes.c_size_t * 4),
        )

    def _set_flags(job: wintypes.HANDLE, flags: int) -> None:
        limits = _Limits(flags=flags)
        _kernel32.SetInformationJobObject(
            job, _EXTENDED_LIMIT_INFORMATION, ctypes.byref(limits), ctypes.sizeof(limits)
        )

    @contextmanager
    def in_job(process: subprocess.Popen[bytes]) -> Iterator[None]:
        """Run a process that was started with ``CREATION_FLAGS``.

        It and its workers are killed when the block ends, unless it has exited with status 0.
        """
        handle = wintypes.HANDLE(process._handle)
        job = wintypes.HANDLE(_kernel32.CreateJobObjectW(None, None))
        try:
            # A sandbox may forbid jobs. The command must still run, so failures are ignored.
            _set_flags(job, _KILL_ON_JOB_CLOSE)
            _kernel32.AssignProcessToJobObject(job, handle)
            # Popen has closed the thread's handle, which ResumeThread would need.
            _ntdll.NtResumeProcess(handle)
            yield
        finally:
            if process.poll() == 0:
                _set_flags(job, 0)
            _kernel32.CloseHandle(job)

else:
    CREATION_FLAGS = 0

    @contextmanager
    def in_job(process: subprocess.Popen[bytes]) -> Iterator[None]:  # noqa: ARG001
        """Do nothing, because ``process_tree`` finds the workers on this system."""
        yield
