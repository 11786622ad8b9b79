"""Run a user's function from the deployment package, under AWS's emulator."""

import json
import sys
import zipfile

import pytest
import safetensors.numpy
from support.custom_rounds import BASE, EVERYTHING, fill, write_method
from support.environment import callers_proxy
from support.lambda_front import LambdaFront
from support.memory_store import MemoryStore
from support.round_kit import PREFIX
from support.series_kit import POINTER, series

from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.platforms.aws_lambda.package import Target, build
from gradsharding._tools.custom_methods.deploying import read_method_files
from gradsharding._tools.custom_methods.method_file import declare
from gradsharding.cli import main
from gradsharding.cli.wiring import Wiring

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.timeout(240),
    pytest.mark.xdist_group("lambda-package"),
]

NAME = "gradsharding-test"
PART = 65536
MODEL = "digits/1/model.safetensors"


def deploy(path, folder):
    """Build the package with this file for the running Python, and unzip it."""
    target = Target(f"{sys.version_info.major}.{sys.version_info.minor}")
    with callers_proxy():
        built = build(folder, target, read_method_files([path]))
    with zipfile.ZipFile(built.path) as archive:
        archive.extractall(folder / "task")
    return folder / "task"


def resource(function, shards):
    custom = function.to_document()
    del custom["round"]
    document = series(rounds=1, initialModel={"key": BASE})
    template = document["spec"]["template"]
    template["aggregation"] = {"method": "Custom", "custom": custom}
    template["updates"] |= {"prefix": "digits/{round}/updates/", "content": "Deltas", "minCount": 3}
    template["function"] = {
        "platform": "Lambda",
        "shards": shards,
        "timeoutSeconds": 60,
        "lambda": {"functionName": NAME, "region": "eu-west-1"},
    }
    return document


def bits(bucket):
    """Return the model's tensors, without the header, which identifies the round."""
    tensors = safetensors.numpy.load(bucket.get(MODEL))
    return {name: values.tobytes() for name, values in tensors.items()}


def test_packaged_file_gives_the_bits_of_a_local_run(tmp_path, monkeypatch, capsys):
    path, function = declare(write_method(tmp_path, EVERYTHING + '    print("{")\n'), {})
    root = deploy(path, tmp_path)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "x")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "x")

    def run(store, shards, *options):
        bucket = store.bucket("federation")
        fill(bucket, sites=3, rows=1501)
        for number in range(3):
            name = f"site-{number}.safetensors"
            bucket.put(f"digits/1/updates/{name}", bucket.get(PREFIX + name))
        file = tmp_path / "series.yaml"
        file.write_text(json.dumps(resource(function, shards)))
        wiring = Wiring(open_buckets=lambda *_: (bucket, bucket), tuning=Tuning(min_part=PART))
        main(["run", str(file), "--json", *options], wiring)
        return json.loads(capsys.readouterr().out), bucket

    def run_on_lambda(shards, label):
        folder = tmp_path / label
        folder.mkdir()
        with (
            MemoryStore(min_part=PART) as store,
            LambdaFront(root, folder, name=NAME, origins=[store.origin]) as front,
        ):
            monkeypatch.setenv("AWS_ENDPOINT_URL_LAMBDA", front.url)
            result, bucket = run(store, shards, "--platform=lambda")
            if not result["succeeded"]:
                assert bucket.stat(POINTER) is None
                return result["reason"]
            assert result["rounds"][0]["shards"]["total"] == shards
            return bits(bucket)

    with MemoryStore(min_part=PART) as store:
        result, bucket = run(store, 1, f"--method={path}")
        assert result["succeeded"], result
        expected = bits(bucket)
    assert run_on_lambda(1, "one") == expected
    assert run_on_lambda(3, "three") == expected

    (root / "custom_methods" / path.name).unlink()
    assert run_on_lambda(1, "missing") == "CustomMethodUnavailable"
