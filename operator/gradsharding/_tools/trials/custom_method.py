"""Keep the user's own aggregation function in a trial's folder, from where it can be deployed."""

import hashlib
import os
import re
import tempfile
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, cast

from gradsharding._site.model_files.filesystem import replacing
from gradsharding._tools.custom_methods.function_source import source_of
from gradsharding._tools.custom_methods.method_file import declare, is_reference
from gradsharding._tools.reports.reader import execute_report
from gradsharding._tools.session.arguments import UsageError
from gradsharding._tools.session.resources import read_series, read_text
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.trials.events import OnEvent, Warned
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.job import Job
from gradsharding._tools.trials.user_code.ownership import is_own
from gradsharding.api.series import SeriesSpec, load_series
from gradsharding.errors import ResourceError
from gradsharding.errors.reason import Reason
from gradsharding_reducer.custom.declaration import CustomFunction, MethodUnavailable
from gradsharding_reducer.custom.loading import check_line_ends

if TYPE_CHECKING:
    from types import FunctionType


def with_method(job: Job, method: object) -> Job:
    """Give a job its method: a built-in one's name, a file or a function. Raises ResourceError."""
    if callable(method):
        source = source_of(method, is_own)
        name = cast("FunctionType", method).__code__.co_name
        with tempfile.TemporaryDirectory(prefix="gradsharding-") as temporary:
            path = Path(temporary, f"{name}.py")
            path.write_bytes(source.encode())
            return with_method(job, f"{path}:{name}")
    if not is_reference(method):
        return replace(job, series=replace(job.series, method=str(method)))
    assert isinstance(method, str | os.PathLike)
    path, function = declare(method, job.series.parameters)
    series = replace(
        job.series,
        method=f"{function.file}:{function.function}",
        custom=function,
    )
    return replace(job, series=series, method_source=path.read_bytes())


def check_edit(job: Job, folder: TrialFolder, runtime: Runtime, on_event: OnEvent) -> None:
    """Adopt a changed function if it had failed or the trial starts afresh, or raise UsageError."""
    series = read_series(folder.series)
    given = job.series.custom
    pinned = _function_of(series)
    if given is None or pinned is None or given.sha256 == pinned.sha256:
        return
    last = execute_report(series, runtime).latest
    if job.resumes and last.reason != Reason.CUSTOM_METHOD_FAILED:
        try:
            check_line_ends(pinned, Path(given.file), job.method_source)
        except MethodUnavailable as error:
            raise UsageError(f"{error}.") from None
        raise UsageError(
            f"the method {given.function} has changed since {folder.path} last ran. Start another "
            "trial with --dir or --overwrite. To continue with the new version instead, set "
            f"sha256 to {given.sha256} and needs to [{', '.join(given.needs)}] in {folder.series}."
        )
    if ("state" in given.needs) != ("state" in pinned.needs):
        raise UsageError(
            f"the method {given.function} cannot gain or lose state during a trial. Start another "
            "with --dir or --overwrite."
        )
    _pin(folder, given)
    if job.resumes:
        message = (
            f"the method {given.function} has changed since it failed. It applies from round "
            f"{last.round}, whose updates are kept"
        )
        on_event(Warned(message))


def write_method(job: Job, folder: TrialFolder) -> Path | None:
    """Write the function's file, if the job has one, and return its path."""
    if job.series.custom is None:
        return None
    path = folder.method_file(job.series.custom)
    if path.exists():
        present = path.read_bytes()
        if present == job.method_source:
            return path
        # It may have the user's own edits, and verify needs it for the rounds that it made.
        digest = hashlib.sha256(present).hexdigest()
        folder.earlier_methods.mkdir(exist_ok=True)
        path.replace(folder.earlier_methods / f"{path.stem}-{digest:.12}.py")
    with replacing(path) as file:
        file.write(job.method_source)
    return path


def _function_of(series: SeriesSpec) -> CustomFunction | None:
    return series.round(series.first_round, None).aggregation.custom


def _pin(folder: TrialFolder, function: CustomFunction) -> None:
    """Change the digest and the needs in the text, so that the user's comments and edits stay."""
    needs = f"[{', '.join(function.needs)}]"
    text = read_text(folder.series)
    text = re.sub(r"(?m)^( +sha256: )\S+", rf'\1"{function.sha256}"', text)
    text = re.sub(r"(?m)^( +needs: )\[.*?\]", rf"\1{needs}", text)
    with suppress(ResourceError):
        pinned = _function_of(load_series(text, str(folder.series)))
        if pinned is not None and (pinned.sha256, pinned.needs) == (
            function.sha256,
            function.needs,
        ):
            with replacing(folder.series) as file:
                file.write(text.encode())
            return
    raise ResourceError(f"{folder.series}: set sha256 to {function.sha256} and needs to {needs}")
