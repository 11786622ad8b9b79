"""The summary that ``run`` prints at the end of a series."""

from types import SimpleNamespace

from support.memory_store import MemoryStore
from support.stepped_series import SteppedSeries

from gradsharding._tools.session.results import SeriesResult
from gradsharding.cli.running_series import show_series
from gradsharding.errors.reason import Reason
from gradsharding.errors.reason.rejection_code import NOT_A_MEMBER, SAT_OUT


def attempt(number, rejected=(), excluded=(), succeeded=True):
    return SimpleNamespace(
        round=number, succeeded=succeeded, rejected=dict(rejected), excluded=dict(excluded)
    )


def test_summary_counts_the_rounds_without_each_members_update(tmp_path, capsys):
    with MemoryStore() as store:
        spec = SteppedSeries(store.bucket("federation"), tmp_path).spec
    rounds = (
        attempt(1, {"1/updates/c.safetensors": "too large"}, succeeded=False),
        attempt(1, {"1/updates/a.safetensors": "too large", "1/updates/c.safetensors": SAT_OUT}),
        attempt(2, {"2/updates/x.npy": f"'x' {NOT_A_MEMBER}"}, {"2/updates/a/model.npy": "NaN"}),
        attempt(3, {"2/updates/b.safetensors": "late, and too large"}),
    )
    result = SeriesResult(True, Reason.SUCCEEDED, "", "s", rounds, 3, (), None, "b", None, 1.0)
    show_series(spec, result, as_json=False)
    assert "the updates of a in 2 rounds; b in 1 round\n" in capsys.readouterr().out
