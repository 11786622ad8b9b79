"""The file in ``AWS_CA_BUNDLE`` is deleted while ``run`` waits, as a temporary file may be."""

import json

import pytest
from support import series_kit
from support.authority import Authority
from support.round_kit import manifest, tensors, upload

ROUND = manifest(updates_maxCount=3)  # or it would wait for its deadline


@pytest.mark.parametrize("document", [ROUND, series_kit.series()], ids=["round", "series"])
def test_run_keeps_the_content(bucket, command, tmp_path, monkeypatch, document):
    bundle = tmp_path / "ca.crt"
    bundle.write_text(Authority("root").pem)
    monkeypatch.setenv("AWS_CA_BUNDLE", str(bundle))
    series_kit.fill(bucket)
    for seed in range(3):
        upload(bucket, f"{seed}.safetensors", tensors(seed))
    (tmp_path / "a.yaml").write_text(json.dumps(document))
    bucket.store.before = lambda _op, _key: bundle.unlink(missing_ok=True)

    status, _, err = command("run", str(tmp_path / "a.yaml"))

    assert (status, bundle.exists()) == (0, False), err
