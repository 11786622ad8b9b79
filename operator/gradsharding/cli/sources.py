"""Open what ``report`` and ``verify`` read: a resource file, or the folder of a trial."""

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from pathlib import Path

from gradsharding._tools.session.resources import read_resource
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import RoundSpec


@dataclass(frozen=True, slots=True)
class Source:
    """A resource, and a runtime that reaches its store. ``trial`` is its folder, if it has one."""

    resource: RoundSpec | SeriesSpec
    runtime: Runtime
    trial: str | None = None


@contextmanager
def opened_source(path: Path, runtime: Runtime) -> Iterator[Source]:
    """Read a file, or run a trial's store during the block. Raises as ``opened_trial``."""
    if not path.is_dir():
        yield Source(read_resource(path), runtime)
        return
    from gradsharding.cli.trial_opening import opened_trial

    with opened_trial(path, runtime) as (series, trial_runtime):
        yield Source(series, trial_runtime, str(path))
