"""A trial rejects a method before it creates anything, and never loses a version of it."""

from pathlib import Path

import numpy as np
import pytest

from gradsharding._tools.trials.checks import check_job
from gradsharding._tools.trials.custom_method import with_method, write_method
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.job import Job
from gradsharding.api.series_template import SeriesTemplate
from gradsharding.errors import GradsShardingError
from gradsharding.sdk import UsageError
from gradsharding.trials import simulate


def mean(deltas, shares):
    return shares @ deltas


def normalized(deltas):
    return deltas[0] / np.linalg.norm(deltas[0])


def importing(deltas):
    import yaml

    return yaml.dump(deltas)


def job_with(method, **options):
    series = SeriesTemplate(
        bucket="b", prefix="p/", rounds=1, deadline_seconds=1, method="", members=("a", "b", "c")
    )
    return with_method(Job(model=Path("m"), series=series, sets_rounds=False, **options), method)


@pytest.mark.parametrize(
    ("mistake", "named"),
    [
        ({"method": 3}, "method must be"),
        ({"method": lambda deltas: deltas[0]}, "lambda"),
        ({"method": np.mean}, "plain function"),
        ({"method": "absent.py"}, "absent.py"),
        ({"method": normalized}, "normalized .* mixes columns"),
        ({"method": importing}, "importing.py imports yaml at line"),
        ({"method": mean, "parameters": {"rate": 1}}, "no parameter 'rate'"),
        ({"method": mean, "sites": 257}, "256 .* `sample`"),
    ],
)
def test_mistake_creates_nothing(tmp_path, mistake, named):
    arguments = {"train": max, "sites": 3} | mistake
    with pytest.raises(GradsShardingError, match=named):
        simulate({"w": np.zeros(2)}, **arguments, directory=tmp_path / "trial")
    assert list(tmp_path.iterdir()) == []


def test_secure_trial_is_rejected(tmp_path):
    with pytest.raises(UsageError, match=r"--secure .* custom method"):
        check_job(job_with(mean, is_secure=True, trainer="true"), tmp_path)


def test_file_is_copied_and_another_version_is_kept(tmp_path):
    source = tmp_path / "first.py"
    source.write_text("def pick(deltas):\n    return deltas[0]\n")
    folder = TrialFolder(tmp_path / "trial")
    folder.path.mkdir()
    (folder.path / "first.py").write_text("# edited by hand")

    for _ in range(2):
        assert write_method(job_with(source), folder).read_text() == source.read_text()

    assert [path.read_text() for path in folder.earlier_methods.iterdir()] == ["# edited by hand"]
