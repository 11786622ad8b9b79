"""Reject a job that cannot work, before its folder is created."""

from pathlib import Path

from gradsharding._shared.secure.roster import MAX_MEMBERS, MIN_MEMBERS
from gradsharding._tools.session.arguments import UsageError
from gradsharding._tools.trials.gpus import check_gpus
from gradsharding._tools.trials.job import EVALUATOR, Job
from gradsharding.api.fields import Fields
from gradsharding.api.members import read_members
from gradsharding.errors import ResourceError
from gradsharding_reducer.methods.custom import Custom


def check_job(job: Job, directory: Path) -> None:
    """Raise UsageError for what ``init`` would miss, or blame on another option."""
    _check_sites(job)
    _check_sample(job)
    _check_method(job)
    check_gpus(job)
    if job.is_secure and (job.function is not None or job.test is not None):
        raise UsageError(
            "--secure cannot be used with --function or --test, because each secure site needs "
            "its own process. Use --exec and --evaluate, or --script."
        )
    if not job.series.rounds and job.test is None and not job.can_score:
        raise UsageError("--rounds 0 only scores the model, so it needs --evaluate or --test.")
    if job.model.is_dir() and directory.resolve().is_relative_to(job.model.resolve()):
        raise UsageError(
            f"{directory} is inside the model's folder {job.model}. Choose another with --dir."
        )


def _check_sites(job: Job) -> None:
    """Check the number of sites, and their names before they become paths."""
    count = len(job.sites)
    if job.is_secure and not MIN_MEMBERS <= count <= MAX_MEMBERS:
        raise UsageError(f"--secure needs {MIN_MEMBERS} to {MAX_MEMBERS} sites, not {count}.")
    if (needed := job.series.min_clients) is not None and needed > count:
        raise UsageError(f"--min-clients is {needed}, but the number of sites is {count}.")
    try:
        read_members(Fields({"members": [{"name": name} for name in job.sites]}, "", None))
    except ResourceError as error:
        raise UsageError(f"{error}. Change --members.") from None
    if job.test is not None and EVALUATOR in job.sites:
        raise UsageError(f"--test runs as the member {EVALUATOR!r}. Rename that site in --members.")


def _check_method(job: Job) -> None:
    if job.series.custom is None:
        return
    if job.is_secure:
        raise UsageError(
            "--secure cannot be used with a custom method, which needs each site's own update."
        )
    per_round = job.series.sample or len(job.sites)
    if per_round > Custom.most_updates:
        raise UsageError(
            f"a custom method takes at most {Custom.most_updates} sites per round, not "
            f"{per_round}. Choose fewer with --sample."
        )


def _check_sample(job: Job) -> None:
    sample = job.series.sample
    if sample is None:
        return
    if sample > len(job.sites):
        raise UsageError(f"--sample is {sample}, but the number of sites is {len(job.sites)}.")
    if job.flower is not None and sample == len(job.sites):
        return  # It turns off the strategy's sampling.
    if job.is_secure:
        raise UsageError("--sample cannot be used with --secure, whose rounds need every site.")
    if job.series.best_metric is not None and job.flower is not None:
        raise UsageError(
            "--best needs every site in every round, because the metrics of different samples are "
            f"not comparable. Omit it, or pass --sample {len(job.sites)}."
        )
    if job.series.best_metric is not None and job.test is None:
        raise UsageError(
            "--best with --sample needs --test, because the metrics of different samples are not "
            "comparable."
        )
