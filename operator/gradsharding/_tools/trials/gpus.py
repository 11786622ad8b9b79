"""Spread a trial's processes over the machine's GPUs."""

import os
import re
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from itertools import takewhile

from gradsharding._tools.session.arguments import UsageError
from gradsharding._tools.trials.errors import TrialFailed
from gradsharding._tools.trials.job import Job

MEMORY_ON_DEMAND = {"XLA_PYTHON_CLIENT_PREALLOCATE": "false", "TF_FORCE_GPU_ALLOW_GROWTH": "true"}
"""Otherwise the first process of JAX or TensorFlow reserves most of a GPU."""

_VISIBLE = "CUDA_VISIBLE_DEVICES"

_OUT_OF_MEMORY = re.compile(
    r"CUDA (error: )?out of memory|CUDA_ERROR_OUT_OF_MEMORY|CU(BLAS|DNN)_STATUS_ALLOC_FAILED"
    r"|RESOURCE_EXHAUSTED: Out of memory while trying to allocate|OOM when allocating .*GPU"
)
"""The words of PyTorch, CUDA, JAX and TensorFlow. Of a command's failure, only its log is known."""


def check_gpus(job: Job) -> None:
    """Raise UsageError if the job's processes cannot get its GPUs."""
    if not job.gpus:
        return
    if job.max_trainers == 0:
        raise UsageError(
            "gpus cannot be used with workers=0, which runs the functions in your own process. "
            "Omit workers, or choose the device in the functions."
        )
    visible = _visible_devices()
    if visible is not None and max(job.gpus) >= len(visible):
        raise UsageError(
            f"--gpus has {max(job.gpus)}, but {_VISIBLE} is {os.environ[_VISIBLE]!r}. The numbers "
            "are positions in that list, from 0."
        )
    if visible is None and _is_unlisted(max(job.gpus)):
        raise UsageError(
            f"--gpus has {max(job.gpus)}, which nvidia-smi -L does not list. The first GPU is 0."
        )


def _is_unlisted(number: int) -> bool:
    """Return False also if the driver cannot be asked, as with another vendor's GPUs."""
    with suppress(OSError, subprocess.SubprocessError):
        done = subprocess.run(["nvidia-smi", "-L"], capture_output=True, check=True, timeout=30)  # noqa: S607
        return f"GPU {number}:".encode() not in done.stdout
    return False


def gpu_variables(job: Job, index: int) -> dict[str, str]:
    """Return the variables that show a worker or site process only its own GPU."""
    if not job.gpus:
        return {}
    number = job.gpus[index % len(job.gpus)]
    visible = _visible_devices()
    return {_VISIBLE: str(number) if visible is None else visible[number]}


def _visible_devices() -> list[str] | None:
    """Return the numbers or UUIDs to which this process is limited, as under Slurm, if it is."""
    if _VISIBLE not in os.environ:
        return None
    entries = (entry.strip() for entry in os.environ[_VISIBLE].split(","))
    return list(takewhile(lambda entry: entry not in ("", "-1"), entries))


@contextmanager
def explaining_gpu_memory(job: Job) -> Iterator[None]:
    """Add the remedy to a failure for lack of GPU memory."""
    try:
        yield
    except TrialFailed as failure:
        if job.max_trainers != 0 and _OUT_OF_MEMORY.search(str(failure)):
            failure.args = (f"{failure}\nThe GPU is out of memory. {_memory_advice(job)}",)
        raise


def _memory_advice(job: Job) -> str:
    if any(map(callable, (job.function, job.evaluate, job.test))):
        return "Spread the sites, as with gpus=[0, 1], or run fewer at once, as with workers=1."
    if job.script is not None or (job.flower is not None and job.is_secure):
        return "Spread the sites, as with --gpus 0,1, or use fewer --sites."
    return "Spread the sites, as with --gpus 0,1, or use fewer workers, as with --max-trainers 1."
