"""The pages that need no training framework."""

import re
from pathlib import Path

import boto3
import numpy as np
import pytest
from install.environments import block, command
from moto.server import ThreadedMotoServer
from safetensors.numpy import load_file, save_file
from support.environment import callers_proxy
from support.install_commands import RECIPES

JOIN = "docs/guides/join.md"
ROUND_TRIP = """
import os
import numpy as np
from gradsharding.client import Store, download, upload

store = Store.from_environment(os.environ["AWS_ENDPOINT_URL"], "federation")
upload({"w": np.ones(2)}, store, "plain/update.safetensors", num_examples=1)
download(store, "plain/update.safetensors", "copy.safetensors")
"""
TRAINER_WITHOUT_CLIENT = """
import os
from importlib.util import find_spec
from safetensors.numpy import load_file, save_file

assert find_spec("gradsharding") is None
model = load_file(os.environ["GRADSHARDING_MODEL"])
save_file({"w": model["w"] + 1}, os.environ["GRADSHARDING_UPDATE"])
"""


def test_plain_install_reaches_a_store(install):
    install(*RECIPES["site"]).python(ROUND_TRIP)
    assert load_file("copy.safetensors")["w"].tolist() == [1, 1]


def test_readme_runs_its_trial(install):
    code = block("README.md", "simulate(")
    promised = re.search(r"(?m)^print\(.*  # (.*)", code)[1]
    assert promised in install(*RECIPES["readme"]).python(code)


def test_quickstart_uploads_its_updates(install):
    environment = install(*RECIPES["quickstart"])
    environment.shell(block("docs/quickstart.md", "cat > train.py"))
    output = environment.shell(block("docs/quickstart.md", "gradsharding upload"))
    assert output.count("uploaded") == 3


def test_average_merges_checkpoints(install):
    for name, value in (("run-a", 0), ("run-b", 1), ("run-c", 8)):
        Path(name).mkdir()
        save_file({"w": np.full(2, value, "f4")}, f"{name}/model.safetensors")
    install(*RECIPES["average"]).shell(command("docs/guides/average.md", "gradsharding average"))
    assert load_file("merged/model.safetensors")["w"].tolist() == [3, 3]


def test_site_and_server_finish_a_series(install, series):
    site = install(*RECIPES["join"])
    site.shell(block(JOIN, "cat > train.py"))
    # The toy trainer reports its own number.
    join = re.sub(r"--num-examples \d+", "", command(JOIN, "gradsharding join"))
    with series("initial.npz", "hospital-7", coordinator=install(*RECIPES["nvflare server"])):
        site.shell(join)
    assert load_file("hospital-7/model.safetensors")["w"].tolist() == [4] * 4


def test_join_runs_a_trainer_in_another_environment(install, series):
    training = install("numpy safetensors")
    Path("train.py").write_text(TRAINER_WITHOUT_CLIENT)
    np.savez("initial.npz", w=np.zeros(2))
    join = command("docs/reference/clients.md", "/opt/training/bin")
    join = join.replace("/opt/training/bin", str(training.bin))
    with series("initial.npz"):
        install(*RECIPES["join"]).shell(join.removeprefix("~/gradsharding-env/bin/"))
    assert load_file("north/model.safetensors")["w"].tolist() == [1, 1]


def test_privacy_computes_the_promised_epsilon(install):
    line = command("docs/concepts/privacy.md", "gradsharding privacy")
    promised = line.split()[-1]
    assert promised in install(*RECIPES["privacy"]).shell(line)


@pytest.fixture
def aws_account(monkeypatch):
    """Serve an account with moto, with the role and the variables that the guide has created."""
    server = ThreadedMotoServer("127.0.0.1", port=0, verbose=False)
    server.start()
    host, port = server.get_host_and_port()
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://{host}:{port}")
    monkeypatch.setenv("AWS_ENDPOINT_URL_LAMBDA", f"http://{host}:{port}")
    monkeypatch.setenv("AWS_REGION", "eu-west-1")
    monkeypatch.setenv("ACCOUNT", "123456789012")
    monkeypatch.setenv("BUCKET", "federation")
    iam = boto3.client("iam", "eu-west-1", endpoint_url=f"http://{host}:{port}")
    iam.create_role(RoleName="gradsharding-reducer", AssumeRolePolicyDocument="{}")
    iam.close()
    yield
    server.stop()


def test_lambda_deploys_its_function(install, aws_account):
    environment = install("pip", *RECIPES["lambda"])  # unlike venv, uv does not add pip
    with callers_proxy():
        output = environment.shell(command("docs/guides/lambda.md", "gradsharding lambda deploy"))
    assert "created" in output
