"""Take the fingerprints of a job's functions and scripts."""

import hashlib
import shlex
from concurrent.futures import wait
from pathlib import Path
from typing import Any

from gradsharding._site.flower_apps.project import FlowerApp
from gradsharding._site.joining.loading import load_function
from gradsharding._tools.trials.fingerprints.fingerprint import Fingerprint
from gradsharding._tools.trials.fingerprints.taking import take_fingerprint, take_script_fingerprint
from gradsharding._tools.trials.fingerprints.versions import COMMAND, TRAIN
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.job import Job
from gradsharding._tools.trials.sites.launch import shared_environment
from gradsharding._tools.trials.workers.pool import TaskFailed, worker_pool

_OPTIONS = {TRAIN: "--function", "test": "--test"}
_INTERRUPT_SECONDS = 0.1
"""A signal that another thread receives does not wake this one, so its waits are this short."""


def job_fingerprints(job: Job, folder: TrialFolder) -> dict[str, Fingerprint] | None:
    """Return them by role, or None if a file cannot be imported, which the sites will report."""
    # A secure round starts again anyway, with new updates.
    code_role = COMMAND if job.is_secure else TRAIN
    if job.flower is not None:
        return {code_role: _of_flower_app(job.flower)}
    given = {TRAIN: job.function, "test": job.test, "evaluate": job.evaluate}
    functions = {role: function for role, function in given.items() if function is not None}
    fingerprints = _of_functions(functions, job, folder)
    command = job.script or job.trainer
    if fingerprints is not None and command is not None:
        fingerprints[code_role] = _of_command(command)
        words = [*shlex.split(command), *shlex.split(job.evaluator or "")]
        arguments = [word for word in words if not Path(word).name.startswith("python")]
        digest = hashlib.sha256(repr(arguments).encode()).hexdigest()
        fingerprints.setdefault(COMMAND, Fingerprint()).parts["its arguments"] = digest
    return fingerprints


def _of_flower_app(app: FlowerApp) -> Fingerprint:
    """Describe the ClientApp's files and the run config, whose values may be secrets."""
    module = app.client.partition(":")[0]
    script = app.folder / f"{module.replace('.', '/')}.py"
    code = take_script_fingerprint(script, app.folder, package=module.rpartition(".")[0])
    config = {
        f"{name} in the run config": hashlib.sha256(repr(value).encode()).hexdigest()
        for name, value in app.run_config.items()
    }
    return Fingerprint(code.parts | config)


def _of_command(command: str) -> Fingerprint:
    """Describe the first Python file that it names."""
    for word in shlex.split(command):
        if word.endswith(".py") and Path(word).is_file():
            return take_script_fingerprint(Path(word))
    return Fingerprint()


def _of_functions(
    functions: dict[str, Any], job: Job, folder: TrialFolder
) -> dict[str, Fingerprint] | None:
    if not any(isinstance(function, str) for function in functions.values()):
        return _take_all(functions)
    # Only workers import the user's files, which may exit, hang or take much memory.
    environment = shared_environment(job)
    seed = job.series.seed or 0
    with worker_pool(_take_all, 1, environment, folder.workers_log, seed) as submit:
        future = submit(functions)
        while not future.done():
            wait([future], _INTERRUPT_SECONDS)
        try:
            return future.result()
        except TaskFailed:
            return None


def _take_all(functions: dict[str, Any]) -> dict[str, Fingerprint]:
    fingerprints = {}
    for role, given in functions.items():
        function = load_function(given, _OPTIONS[role]) if isinstance(given, str) else given
        fingerprints[role] = take_fingerprint(function)
    return fingerprints
