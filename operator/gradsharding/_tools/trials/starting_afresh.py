"""Handle a call that finds a trial in its folder, and asks neither to resume nor to overwrite it.

Nothing tells whether the user's code or data has changed since. So the call must not return the
stored results, nor use anything that the sites have computed.
"""

from gradsharding._shared.documents.keys import MANIFEST_SUFFIX
from gradsharding._shared.store import Bucket
from gradsharding._site.model_files.filesystem import remove_path
from gradsharding._tools.session.arguments import UsageError
from gradsharding._tools.session.resources import read_series
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.job import Job


def require_no_results(job: Job, folder: TrialFolder, runtime: Runtime) -> None:
    """Raise UsageError if any round has succeeded, or a trial without rounds has its scores."""
    # Not from the report, which lacks the rounds before an edited spec.firstRound.
    keys = _computed_keys(job, _bucket_of(folder, runtime))
    has_model = any(key.endswith(MANIFEST_SUFFIX) for key in keys)
    has_only_scores = not read_series(folder.series).rounds and folder.report_json.exists()
    if has_model or has_only_scores:
        raise UsageError(
            f"{folder.path} already has results. Pass --resume to continue that trial, --overwrite "
            "to delete it and start again, or another --dir."
        )


def discard_attempt(job: Job, folder: TrialFolder, runtime: Runtime) -> None:
    """Leave only the series, its initial model and the sites' keys of a trial without results."""
    folder.completed_series.unlink(missing_ok=True)
    bucket = _bucket_of(folder, runtime)
    bucket.delete(_computed_keys(job, bucket))
    remove_path(folder.server_scores)
    remove_path(folder.strategy)
    for name in (*job.sites, *job.series.evaluators):
        site = folder.site(name)
        for path in list(site.folder.glob("*")):
            if path != site.key:  # The series' roster lists it.
                remove_path(path)


def _bucket_of(folder: TrialFolder, runtime: Runtime) -> Bucket:
    series = read_series(folder.series)
    bucket, _ = runtime.buckets(series.round(series.first_round, None))
    return bucket


def _computed_keys(job: Job, bucket: Bucket) -> list[str]:
    keys = (info.key for info in bucket.list(""))
    return [key for key in keys if not key.startswith(job.series.initial_folder)]
