"""A wrong option of a benchmark gets a sentence."""

from importlib import import_module

import pytest


@pytest.mark.parametrize(
    ("script", "option", "said"),
    [
        *((name, "--folder=/no/where", "is no folder") for name in ("bench_paper", "growth", "median", "peaks")),
        *((name, "--repeats=0", "is no whole number") for name in ("bench_paper", "growth", "methods")),
    ],
)  # fmt: skip
def test_before_anything_is_measured(script, option, said, monkeypatch, capsys):
    monkeypatch.setattr("sys.argv", [script, option])
    with pytest.raises(SystemExit, match="2"):
        import_module(script).main()
    assert said in capsys.readouterr().err
