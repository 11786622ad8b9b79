"""The subprocess entry point: ``python -m gradsharding_reducer [--progress] < task.json``.

The result is written to stdout as JSON. With ``--progress``, up to four lines ``progress BYTES``
per second on stderr report the bytes read so far. With ``--worker``, the process runs many
tasks; see ``entrypoints.worker``. Only subprocesses honor ``HTTPS_PROXY``, ``HTTP_PROXY`` and
``NO_PROXY``.
"""

import gc
import json
import os
import sys

OUT_OF_MEMORY = 12

PROGRESS = "--progress"


def main() -> int:
    """Run the task on standard input.

    Returns:
        The exit code: 0 if there is a result, whatever its outcome; 12 (ENOMEM) if the memory cap
        is too small; 1 for any other failure. On failure, stderr has ``{"error": "..."}``,
        with ``"cause": "store"`` or ``"disk"`` if one of those was at fault.
    """
    # OpenBLAS would start one thread per core, each with its own memory.
    os.environ["OPENBLAS_NUM_THREADS"] = "1"
    # The imports create many objects and no garbage, so collecting meanwhile only costs time.
    gc.disable()
    from gradsharding_reducer.entrypoints import worker
    from gradsharding_reducer.entrypoints.incoming import (
        check_kernels_setting,
        error_document,
        log_line,
    )

    gc.freeze()  # later collections skip the imported modules
    gc.enable()
    try:
        check_kernels_setting()
        match sys.argv[1:]:
            case ["--worker", idle_seconds]:
                worker.serve(float(idle_seconds))
            case arguments:
                _run_once(PROGRESS in arguments)
    except Exception as error:  # noqa: BLE001 - log a message instead of a traceback
        log_line(json.dumps(error_document(error)))
        return OUT_OF_MEMORY if isinstance(error, MemoryError) else 1
    return 0


def _run_once(reports_progress: bool) -> None:
    from gradsharding_reducer.entrypoints.incoming import (
        on_sigterm,
        progress_reporter,
        read_task,
        reserve_stdout,
    )
    from gradsharding_reducer.invocation.cancellation import Cancellation
    from gradsharding_reducer.network.allowed_origins import AllowedOrigins
    from gradsharding_reducer.reduce import reduce

    cancellation = Cancellation()
    on_sigterm(cancellation.cancel)
    task = read_task(sys.stdin.buffer.read())
    progress = progress_reporter() if reports_progress else None
    allowed = AllowedOrigins.from_environment(os.environ, use_proxies=True)
    with reserve_stdout() as results:
        results.write(reduce(task, allowed, cancellation, progress=progress).to_json())


if __name__ == "__main__":
    sys.exit(main())
