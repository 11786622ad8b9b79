"""Build the command and the environment of each site of a trial."""

import os
import shlex
import sys

from gradsharding._shared.documents.status_notice import OPT_OUT_VARIABLE
from gradsharding._shared.parallel import usable_cores
from gradsharding._site.flower_apps.instructions import KEEPS_ARRAYS, REPLIES
from gradsharding._site.flower_apps.project import SERVER_SCORES
from gradsharding._tools.trials import wrapper
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.gpus import MEMORY_ON_DEMAND, gpu_variables
from gradsharding._tools.trials.job import Job, option_arguments
from gradsharding._tools.trials.processes import GRADSHARDING, Launch
from gradsharding_reducer.network import store_folders

_REPRODUCIBLE = {"OMP_NUM_THREADS": "1", "VECLIB_MAXIMUM_THREADS": "1", "PYTHONHASHSEED": "0"}
"""For functions. Sums depend on the number of threads, so that must not depend on the workers."""


def site_launch(job: Job, folder: TrialFolder, name: str, fingerprint: str | None) -> Launch:
    """Describe the process of a site: the user's script, or ``join`` with the user's trainer.

    A site reaches the trial's store only through its invitation. It keeps the user's AWS variables,
    with which a trainer may read its data.
    """
    site = folder.site(name)
    environment = shared_environment(job) | own_variables(job, folder, name)
    environment |= gpu_variables(job, job.sites.index(name))
    if job.script is None:
        return Launch(_join_command(job, folder, name, fingerprint), environment, site.log)
    # The empty values hide any that the user has set for a real federation.
    environment |= {
        "GRADSHARDING_INVITATION": str(site.invitation),
        "GRADSHARDING_STATE_DIR": str(site.state),
        "GRADSHARDING_IDENTITY": str(site.key) if fingerprint else "",
        "GRADSHARDING_ROSTER": fingerprint or "",
    }
    return Launch(shlex.split(job.script), environment, site.log)


def shared_environment(job: Job) -> dict[str, str]:
    """Return the variables that all sites have."""
    defaults = {"PYTHONUNBUFFERED": "1"}  # or the end of a log would be missing or out of order
    if not job.trains_in_workers:
        # Each PyTorch process would otherwise use all cores.
        defaults["OMP_NUM_THREADS"] = str(max(1, usable_cores() // job.trainers_at_once))
    else:
        defaults |= _REPRODUCIBLE
    return {**defaults, **MEMORY_ON_DEMAND, **os.environ, **store_folders.variables()}


def own_variables(job: Job, folder: TrialFolder, name: str) -> dict[str, str]:
    """Return the variables that differ between the sites."""
    # A pin in the user's own folder would outlast the trial, and could block a later one.
    variables = job.site_variables(name) | {"XDG_STATE_HOME": str(folder.site(name).state)}
    # A trial reports its sites' failures itself, and a resumed one must not find old notices.
    variables[OPT_OUT_VARIABLE] = "1"
    if job.strategy is None:
        return variables
    variables[REPLIES] = str(folder.strategy.absolute())
    variables[KEEPS_ARRAYS] = "1" if job.strategy.runs_subclass else ""
    if job.strategy.evaluates:
        variables[SERVER_SCORES] = str(folder.server_scores.absolute())
    return variables


def _join_command(job: Job, folder: TrialFolder, name: str, fingerprint: str | None) -> list[str]:
    site = folder.site(name)
    lock = _shared_lock(job, folder, name)
    trainer = job.trainer
    if trainer is not None and lock:
        trainer = _wrapped(trainer, lock, failure="")
    evaluator = job.evaluator
    if evaluator is not None:
        evaluator = _wrapped(evaluator, lock, failure=str(site.evaluator_failure))
    options = option_arguments(
        {
            "--urls": str(site.invitation),
            "--dir": str(site.folder),
            "--exec": trainer,
            "--evaluate": evaluator,
            "--num-examples": job.num_examples,
            "--uniform": not job.series.is_weighted,
            "--keep-local": bool(job.series.exclude),
        }
    )
    if fingerprint is not None:
        # Without the metrics, the view and the report would be empty.
        options += ["--identity", str(site.key), "--roster", fingerprint, "--share-metrics"]
    return [*GRADSHARDING, "join", *options, *job.flower_arguments(name)]


def _shared_lock(job: Job, folder: TrialFolder, name: str) -> str:
    """Limit secure trainers, which cannot use the workers, by groups whose sites take turns."""
    if job.max_trainers is None:
        return ""
    return str(folder.group_lock(job.sites.index(name) % job.max_trainers))


def _wrapped(command: str, lock: str, failure: str) -> str:
    return f"{shlex.join([sys.executable, '-I', '-S', wrapper.__file__, lock, failure])} {command}"
