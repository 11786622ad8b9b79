"""A collecting round reports its rejections at once, in every display."""

import io
import re

import pytest
import safetensors.numpy
from rich.console import Console
from rich.progress import Progress
from support.round_kit import PREFIX, make_round, spec, tensors, upload

from gradsharding._coordinator.rounds.state.step import Calls
from gradsharding._tools.session.progress import ProgressReporter
from gradsharding.cli.ui.display import Bar, Display, Lines

CAUSE = r"b\.safetensors': num_examples is missing"


@pytest.fixture
def steps(bucket):
    """Steps before any update, twice with three rejected files, and after one was replaced."""
    round_ = make_round(bucket, "uid-1", spec=spec(updates_maxCount=3))
    found = [round_.reconcile(Calls())]
    for name in ("a/model-00001-of-00002", "b", "c"):
        bucket.put(f"{PREFIX}{name}.safetensors", safetensors.numpy.save(tensors(1)))
    found += [round_.reconcile(Calls()), round_.reconcile(Calls())]
    upload(bucket, "c.safetensors", tensors(1))
    return [*found, round_.reconcile(Calls())]


def test_message_has_count_and_first_cause(steps):
    empty, first, repeated, _ = steps
    assert "rejected" not in empty.message
    assert re.search(f"0 of 3 .*3 rejected.*{CAUSE}.*--replace", first.message)
    assert repeated.message == first.message
    assert empty.rejection == ""
    assert re.search(f"{CAUSE}.*--replace", first.rejection)
    assert first.message.endswith(first.rejection)


@pytest.mark.parametrize(
    ("view", "times"), [(Lines, 2), (lambda console: Bar(Progress(console=console)), 1)]
)
def test_display_prints_whole_cause(steps, view, times):
    out = io.StringIO()
    display = Display(view(Console(file=out, width=40, markup=False)))
    for step in steps:
        display.watch(step, Calls())
    assert len(re.findall(CAUSE, out.getvalue())) == times


def test_sdk_progress_has_rejections(steps):
    seen = []
    reporter = ProgressReporter(seen.append)
    for step in steps:
        reporter.watch(step, Calls())
    assert [(one.updates, one.rejected) for one in seen] == [(0, 0), (0, 3), (1, 2)]
    assert re.search(CAUSE, seen[1].first_rejection)
