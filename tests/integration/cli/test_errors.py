"""Provoke the errors that users meet, and compare each message with the stored one.

``--update-golden`` rewrites the messages. Exit statuses, reasons and values are asserted either way.
"""

import json
import re
import signal

import pytest
from integration.cli.error_scenarios import messages
from integration.cli.error_scenarios.harness import OUTPUT, Harness
from support.aws_identity import clear_aws_environment
from support.scripted_server import Reply, serving

BUCKET = "error-scenarios"
VARIABLE_TEXT = [
    (r"https?://127\.0\.0\.1:\d+", "…"),
    (rf"{BUCKET}[\w-]*", "…"),
    (r" See gradsharding [\w-]+ --help\.$", ""),
    (r"\.round/[^']+", ".round/…"),
    (r"\d+ of \d+ checks", "… checks"),
    # OpenSSL's wording depends on its version.
    (r"(TLS failed: |not trusted \()[^)]*", r"\1…"),
]


@pytest.fixture(scope="module")
def shared_bucket(seaweedfs):
    yield seaweedfs.create_bucket(BUCKET)
    seaweedfs.remove_bucket(BUCKET)


@pytest.fixture
def cli(seaweedfs, shared_bucket, tmp_path, monkeypatch):
    clear_aws_environment(monkeypatch, tmp_path)
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", seaweedfs.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", seaweedfs.secret_key)
    monkeypatch.chdir(tmp_path)
    previous = signal.signal(signal.SIGINT, signal.default_int_handler)
    harness = Harness(seaweedfs, shared_bucket, tmp_path, monkeypatch)
    with serving(harness.respond) as (harness.endpoint, _):
        monkeypatch.setenv("AWS_ENDPOINT_URL", harness.endpoint)
        yield harness
    signal.signal(signal.SIGINT, previous)
    for upload in shared_bucket.list_uploads(OUTPUT):
        shared_bucket.abort_upload(OUTPUT, upload)
    shared_bucket.delete([info.key for info in shared_bucket.list("")])


def normalized(message, folder):
    message = message.replace(f"{folder}/", "")
    for pattern, replacement in VARIABLE_TEXT:
        message = re.sub(pattern, replacement, message)
    return message


@pytest.mark.parametrize("scenario", messages.SCENARIOS, ids=lambda scenario: scenario.name)
def test_error_matches_stored_message(scenario, cli, capsys, request):
    status = scenario.run(cli)
    out, err = capsys.readouterr()
    kind, _, message = re.sub(r"\x1b\[[0-9;]*m", "", err).splitlines()[-1].partition(": ")
    reason = json.loads(out.splitlines()[-1])["reason"] if out else None
    message = normalized(message.removeprefix(f"{reason}: "), cli.folder)

    assert (status, reason) == (scenario.status, scenario.reason), message
    assert kind == ("interrupted" if status == 130 else "error")
    assert scenario.value in message
    if request.config.getoption("--update-golden"):
        messages.update({scenario.name: message})
    assert message == messages.read().get(scenario.name), f"run: {messages.UPDATE}"


def test_every_scenario_has_a_message(request):
    if request.config.getoption("--update-golden"):
        messages.update({})
    assert sorted(messages.read()) == sorted(one.name for one in messages.SCENARIOS)


@pytest.mark.parametrize(
    "rule",
    [
        lambda request: Reply(503) if "/plan.json" in request.path else None,
        lambda request: Reply(507) if request.method == "PUT" else None,
        lambda request: Reply(403) if "uploads=" in request.path else None,
    ],
    ids=["outage", "full", "denied"],
)
def test_round_resumes_after_store_error_is_fixed(cli, rule):
    cli.put_updates()
    cli.rules.append(rule)
    assert cli.run_round() == 4
    cli.rules.clear()
    assert cli.run_round() == 0
    assert cli.command("verify", cli.round_file()) == 0
