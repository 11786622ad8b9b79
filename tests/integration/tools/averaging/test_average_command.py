"""Run ``gradsharding average`` with only the cli extra, and under resource limits."""

import json
import subprocess
import sys
from pathlib import Path

import numpy as np
import pytest
import safetensors.numpy
from support.update_files import safetensors_file

from gradsharding.cli import main

PROGRAM = """
import resource, sys
for package in ("yaml", "minio", "jinja2", "botocore", "safetensors", "ml_dtypes", "aiohttp"):
    sys.modules[package] = None
limit = int(sys.argv.pop(1))
resource.setrlimit(resource.RLIMIT_FSIZE, (limit, limit))
from gradsharding.cli import main
status = main()
from gradsharding_reducer.invocation import peak_rss
print(peak_rss.read())
sys.exit(status)
"""


@pytest.fixture
def inputs(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for value in (1, 2, 7):
        safetensors.numpy.save_file({"w": np.full(9000, value, np.float32)}, f"{value}.safetensors")
    return ["1.safetensors", "2.safetensors", "7.safetensors"]


def run(*arguments, max_file_bytes=1 << 40):
    line = [sys.executable, "-B", "-c", PROGRAM, str(max_file_bytes), "average", *arguments]
    return subprocess.run(line, capture_output=True, text=True)


@pytest.mark.parametrize(
    ("options", "value"),
    [
        (["--weights", "1,2,1"], 3),
        (["--method", "FedMedian"], 2),
        (["--method", "FedTrimmedAvg", "--parameter", "beta=0.4"], 2),
    ],
)
def test_options_select_the_result(inputs, capsys, options, value):
    assert main(["average", *inputs, "-o", "out.safetensors", "--json", *options]) == 0
    result = json.loads(capsys.readouterr().out)
    assert (result["succeeded"], result["used"], result["bytes"]) == (True, inputs, 36_000)
    assert set(safetensors.numpy.load_file("out.safetensors")["w"]) == {value}


@pytest.mark.parametrize(
    ("options", "named"),
    [
        (["missing.safetensors"], "missing.safetensors"),
        (["--weights", "1,x,1"], "'x'"),
        (["--parameter", "beta"], "'beta'"),
        (["-o", "7.safetensors"], "--overwrite"),
    ],
)
def test_invalid_usage_exits_with_2(inputs, capsys, options, named):
    assert main(["average", "-o", "out", *inputs, *options]) == 2
    assert named in capsys.readouterr().err
    assert not Path("out").exists()


def test_failed_write_names_output_and_leaves_nothing(inputs):
    done = run(*inputs, "-o", "merged", max_file_bytes=10_000)
    assert (done.returncode, "merged" in done.stderr) == (3, True), done.stderr
    assert sorted(path.name for path in Path().iterdir()) == inputs


def test_memory_stays_below_model_size(tmp_path):
    size, model, output = 200 << 20, tmp_path / "zeros.safetensors", tmp_path / "out.safetensors"
    tensor = {"dtype": "F64", "shape": [size // 8], "data_offsets": [0, size]}
    with model.open("wb") as file:
        file.truncate(file.write(safetensors_file({"w": tensor})) + size)
    done = run(str(model), str(model), "-o", str(output))
    assert done.returncode == 0, done.stderr
    assert int(done.stdout.split()[-1]) < 128 << 20 < output.stat().st_size
    output.unlink()
