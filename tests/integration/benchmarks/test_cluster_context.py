"""Check which cluster the ``many_series`` benchmark selects."""

import json

import pytest


@pytest.mark.parametrize(
    ("flags", "named"), [([], "kind-gradsharding-test"), (["--context", "scratch"], "scratch")]
)
def test_missing_context_does_not_fall_back_to_current(tmp_path, monkeypatch, launch, flags, named):
    kubeconfig = {
        "current-context": "production",
        "contexts": [{"name": "production", "context": {"cluster": "production"}}],
        "clusters": [{"name": "production", "cluster": {"server": "http://production.invalid"}}],
    }
    (tmp_path / "kubeconfig").write_text(json.dumps(kubeconfig))
    monkeypatch.setenv("KUBECONFIG", str(tmp_path / "kubeconfig"))
    images = ["--operator-image=operator:test", "--reducer-image=reducer:test"]
    status, output = launch("many_series", "--endpoint=http://store.invalid", *images, *flags)
    assert status == 2
    assert f"'{named}'" in output
