"""Build the command and the environment of each site of a trial."""

import shlex
import sys
from collections.abc import Mapping

from gradsharding.parallel import usable_cores
from gradsharding.trials import wrapper
from gradsharding.trials.folder import SiteFiles, TrialFolder
from gradsharding.trials.job import Job, option_arguments
from gradsharding.trials.processes import GRADSHARDING, Launch


def site_launch(
    job: Job,
    folder: TrialFolder,
    name: str,
    fingerprint: str | None,
    user_environment: Mapping[str, str],
) -> Launch:
    """Describe the process of a site: the user's script, or ``join`` with the user's trainer.

    A site reaches the trial's store only through its invitation. It keeps the user's AWS variables,
    with which a trainer may read its data.
    """
    site = folder.site(name)
    environment = {
        "OMP_NUM_THREADS": str(_threads_per_trainer(job)),
        "PYTHONUNBUFFERED": "1",  # or the end of a log would be missing or out of order
        **user_environment,
        **job.site_variables(name),
        # A pin in the user's own folder would outlast the trial, and could block a later one.
        "XDG_STATE_HOME": str(site.state),
    }
    if job.script is None:
        return Launch(_join_command(job, folder, site, fingerprint), environment, site.log)
    # The empty values hide any that the user has set for a real federation.
    environment |= {
        "GRADSHARDING_INVITATION": str(site.invitation),
        "GRADSHARDING_STATE_DIR": str(site.state),
        "GRADSHARDING_IDENTITY": str(site.key) if fingerprint else "",
        "GRADSHARDING_ROSTER": fingerprint or "",
    }
    return Launch(shlex.split(job.script), environment, site.log)


def _threads_per_trainer(job: Job) -> int:
    """Share the cores, because each PyTorch process would otherwise use all of them."""
    at_once = min(len(job.sites), job.max_trainers or len(job.sites))
    return max(1, usable_cores() // at_once)


def _join_command(
    job: Job, folder: TrialFolder, site: SiteFiles, fingerprint: str | None
) -> list[str]:
    trainer = job.trainer
    if trainer is not None and job.max_trainers is not None:
        trainer = _wrapped(trainer, job, folder, failure="")
    evaluator = job.evaluator
    if evaluator is not None:
        evaluator = _wrapped(evaluator, job, folder, failure=str(site.evaluator_failure))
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
    return [*GRADSHARDING, "join", *options]


def _wrapped(command: str, job: Job, folder: TrialFolder, failure: str) -> str:
    arguments = [str(folder.slots.absolute()), str(job.max_trainers or 0), failure]
    return f"{shlex.join([sys.executable, '-I', '-S', wrapper.__file__, *arguments])} {command}"
