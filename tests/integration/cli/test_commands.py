"""Exit statuses, JSON and messages of the commands, on the memory store."""

import errno
import json
import os
import re
import socket
import subprocess
import sys
from functools import partial
from pathlib import Path

import numpy as np
import pytest
from support.inline_platform import InlinePlatform
from support.round_kit import OUTPUT, PREFIX, assert_mean, keys_under, tensors, upload

from gradsharding import __version__
from gradsharding._shared.store.wire.retry import RetryPolicy
from gradsharding._tools.session import connections
from gradsharding._tools.session.resources import read_round
from gradsharding.errors import StoreRefused, StoreUnreachable


def put_updates(bucket, count=3):
    updates = [(tensors(i), 10 + i) for i in range(count)]
    for i, (values, examples) in enumerate(updates):
        upload(bucket, f"{i}.safetensors", values, examples)
    return updates


RESULT = {
    "": {"succeeded", "reason", "message", "output", "updates", "shards", "bytes_read", "seconds",
         "max_reducer_rss_bytes", "kernels", "plan"},
    "output": {"bucket", "key", "bytes", "etag"},
    "updates": {"found", "accepted", "participants", "rejected", "excluded", "surplus"},
    "shards": {"total", "succeeded", "retried"},
    "plan": {"revision", "parts", "part_bytes", "range_bytes", "prefetch"},
}  # fmt: skip


def result_of(out):
    """Parse stdout as one JSON object and check that it has the keys of a round result."""
    (line,) = out.splitlines()
    result = json.loads(line)
    assert {"": set(result)} | {name: set(result[name]) for name in RESULT if name} == RESULT
    return result


def test_run_prints_one_object(bucket, command, round_file):
    updates = put_updates(bucket)
    bucket.put(f"{PREFIX}bad.npy", b"no array")
    status, out, err = command("run", round_file(), "--no-wait", "--json")
    assert status == 0
    result = result_of(out)
    assert_mean(bucket, updates)
    assert (result["succeeded"], result["reason"]) == (True, "Succeeded")
    assert result["output"] == {
        "bucket": "federation", "key": OUTPUT, "bytes": len(bucket.get(OUTPUT)), "etag": bucket.stat(OUTPUT).etag
    }  # fmt: skip
    (rejected,) = result["updates"].pop("rejected")
    assert (rejected["key"], ".npy" in rejected["reason"]) == (f"{PREFIX}bad.npy", True)
    assert result["updates"] == {
        "found": 4, "accepted": 3, "participants": 3, "excluded": [], "surplus": [],
    }  # fmt: skip
    assert result["shards"] == {"total": 2, "succeeded": 2, "retried": 0}
    assert result["bytes_read"] == 3 * (3000 * 4 + 10 * 4 + 8)
    assert re.search(r"3 updates.*36\.1 kB.*2 shards", err)


def test_run_prints_a_table(bucket, command, round_file):
    put_updates(bucket)
    bucket.put(f"{PREFIX}[red]\x1b[2J.npy", b"")
    status, out, _ = command("run", round_file(), "--no-wait")
    assert status == 0
    rows = dict(line.split("  ", 1) for line in out.splitlines() if not line.startswith(" "))
    rows = {name: value.strip() for name, value in rows.items()}
    assert rows["participants"].startswith("3 of 4 ")
    assert rows["output"].startswith(f"federation/{OUTPUT}, ")
    assert rows["manifest"] == f"federation/{OUTPUT}.manifest.json"
    assert "of 128 MiB (none)" in rows["peak reducer memory"]
    assert f"{PREFIX}[red]\\x1b[2J.npy: " in out
    assert "\x1b" not in out


def test_rerun_prints_stored_result(bucket, command, round_file):
    put_updates(bucket)
    first = result_of(command("run", round_file(), "--no-wait", "--json")[1])
    status, out, _ = command("run", round_file(), "--no-wait", "--json")
    second = result_of(out)
    assert (status, second["reason"]) == (0, "AlreadyCommitted")
    same = set(RESULT[""]) - {"reason", "message", "seconds"}
    assert {name: second[name] for name in same} == {name: first[name] for name in same}


def test_rerun_names_changed_update(bucket, command, round_file):
    put_updates(bucket)
    command("run", round_file(), "--no-wait")
    upload(bucket, "1.safetensors", tensors(99))
    status, out, err = command("run", round_file(), "--no-wait", "--json")
    assert (status, result_of(out)["reason"]) == (3, "OutputExists")
    assert f"error: OutputExists: federation/{OUTPUT} " in err
    assert f"{PREFIX}1.safetensors" in err


def test_output_key_option_starts_separate_round(bucket, command, round_file):
    updates = put_updates(bucket)
    command("run", round_file(), "--no-wait")
    status, out, _ = command(
        "run", round_file(), "--no-wait", "--json", "--output-key", "second.safetensors"
    )
    assert (status, result_of(out)["output"]["key"]) == (0, "second.safetensors")
    assert_mean(bucket, updates, "second.safetensors")


def test_update_with_nan_is_excluded_and_reported(bucket, command, round_file):
    updates = put_updates(bucket)
    bad = tensors(5)
    bad["layer.weight"][7, 3] = np.nan
    upload(bucket, "nan.safetensors", bad)
    status, out, err = command("run", round_file(), "--no-wait", "--json")
    result = result_of(out)
    assert (status, result["plan"]["revision"], result["updates"]["participants"]) == (0, 2, 3)
    (excluded,) = result["updates"]["excluded"]
    assert excluded["key"] == f"{PREFIX}nan.safetensors"
    assert "'layer.weight'" in excluded["reason"]
    assert f"{PREFIX}nan.safetensors: it {excluded['reason']}" in err
    assert_mean(bucket, updates)


def test_failed_round_has_same_json_keys(bucket, command, round_file):
    put_updates(bucket, 1)
    status, out, err = command("run", round_file(), "--no-wait", "--json")
    result = result_of(out)
    assert (status, result["succeeded"], result["reason"]) == (3, False, "QuorumNotMet")
    assert re.search(r"\b1 usable.*least 2", result["message"])
    assert "error: QuorumNotMet: " in err


@pytest.mark.parametrize("name", ["run", "plan", "verify"])
@pytest.mark.parametrize("with_json", [False, True])
def test_invalid_manifest_is_rejected(command, round_file, name, with_json):
    status, out, err = command(name, round_file(updates_minCount=0), *["--json"] * with_json)
    assert status == 2
    (line,) = err.splitlines()
    assert line.startswith("error: ")
    assert re.search(r"spec\.updates\.minCount .* 0$", line)
    if with_json:
        assert json.loads(out) == {
            "succeeded": False, "reason": "InvalidManifest", "message": line.removeprefix("error: ")
        }  # fmt: skip
    else:
        assert out == ""


def test_unreadable_manifest_is_rejected(command, tmp_path):
    (tmp_path / "binary").write_bytes(b"\x80\xff")
    for name, keyword in (
        ("none", "No such file"),
        ("", "is a folder"),
        ("binary", "UTF-8"),
    ):
        status, _, err = command("run", str(tmp_path / name))
        assert (status, err.count("\n")) == (2, 1)
        assert keyword in err


@pytest.mark.parametrize(
    ("arguments", "keyword"),
    [
        (
            ["--output-key", "model.bin"],
            "'model.bin'",
        ),
        (["--endpoint", "minio:9000"], "--endpoint must"),
        (["--platform", "moon"], "--platform"),
        (["--no-such-option"], "--no-such-option"),
        (["one-more"], "one-more"),
    ],
)
def test_invalid_usage_is_rejected(command, round_file, arguments, keyword):
    status, out, err = command("run", round_file(), *arguments)
    assert (status, out) == (2, "")
    assert err.startswith("error: ")
    assert keyword in err


@pytest.mark.parametrize("arguments", [[], ["a.yaml", "--platform", "moon"], ["a.yaml", "b.yaml"]])
def test_usage_error_is_printed_as_json(command, arguments):
    status, out, err = command("run", *arguments, "--json")
    result = json.loads(out)
    assert (status, result["succeeded"], result["reason"]) == (2, False, "InvalidUsage")
    assert result["message"].rstrip(".").lower() in err.lower()


def test_suspended_round_does_not_start(bucket, command, round_file):
    put_updates(bucket)
    status, _, err = command("run", round_file(suspend=True), "--no-wait")
    assert (status, err.count("\n")) == (2, 1)
    assert err.startswith("error: spec.suspend ")


@pytest.mark.parametrize("name", ["run", "plan", "verify"])
@pytest.mark.parametrize(
    "error", [StoreRefused("Access denied.", "AccessDenied"), StoreUnreachable("No response.")]
)
def test_store_errors_exit_with_4(bucket, command, round_file, name, error):
    def refuse(_op, _key):
        raise error

    bucket.store.before = refuse
    status, out, err = command(name, round_file(), "--json")
    assert (status, err.splitlines()[-1]) == (4, f"error: {error}")
    assert json.loads(out) == {
        "succeeded": False,
        "reason": type(error).__name__,
        "message": str(error),
    }


def test_unreachable_cluster_endpoint_suggests_port_forward(bucket, command, round_file):
    def refuse(_op, _key):
        raise StoreUnreachable("No response.")

    bucket.store.before = refuse
    file = round_file(store={"endpoint": "http://minio.storage.svc.cluster.local:9000"})
    _, _, err = command("plan", file)
    assert "--endpoint http://127.0.0.1:PORT" in err
    _, _, err = command("plan", file, "--endpoint", "http://127.0.0.1:9000")
    assert "--endpoint" not in err


def test_endpoint_option_leaves_spec_unchanged(monkeypatch, command, round_file):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "a")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "b")
    spec = read_round(Path(round_file()))
    updates, output = connections.open_buckets(spec, None, "http://127.0.0.1:1234")
    assert updates is output
    assert updates.origin == "http://127.0.0.1:1234"
    assert spec.store.endpoint == "http://store.test:9000"


def test_unknown_profile_is_rejected(monkeypatch, command, round_file, tmp_path):
    for name in ("AWS_ACCESS_KEY_ID", "AWS_ACCESS_KEY", "MINIO_ACCESS_KEY", "MINIO_ROOT_USER"):
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("AWS_SHARED_CREDENTIALS_FILE", str(tmp_path / "none"))
    status, _, err = command("run", round_file(), "--profile", "work")
    assert status == 4
    assert "profile 'work'" in err


def test_refused_connection_is_store_unreachable(monkeypatch, command, round_file, wired):
    wired["open_buckets"] = partial(connections.open_buckets, retry_policy=RetryPolicy(pause=0.0))
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "a")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "b")
    with socket.socket() as taken:  # bound, but not listening
        taken.bind(("127.0.0.1", 0))
        endpoint = f"http://127.0.0.1:{taken.getsockname()[1]}"
        status, out, err = command("run", round_file(), "--json", "--endpoint", endpoint)
    assert (status, json.loads(out)["reason"]) == (4, "StoreUnreachable")
    assert "no connection" in err


def test_plan_predicts_round_without_writing(bucket, command, round_file):
    put_updates(bucket)
    bucket.put(f"{PREFIX}bad.npy", b"no array")
    before = keys_under(bucket, "")
    status, out, _ = command("plan", round_file(), "--json")
    plan = json.loads(out)
    assert (status, plan["succeeded"], plan["reason"]) == (0, True, "Planned")
    assert [row["weight"] for row in plan["updates"]["participants"]] == [10, 11, 12]
    assert [row["key"] for row in plan["updates"]["rejected"]] == [f"{PREFIX}bad.npy"]
    assert plan["bytes_to_read"] == 3 * (3000 * 4 + 10 * 4 + 8)
    assert plan["shards"] == {"total": 2}
    assert 34e6 < plan["function"]["predicted_peak_bytes"] < 128 << 20
    assert not plan["output"]["exists"]
    assert keys_under(bucket, "") == before
    assert bucket.list_uploads(OUTPUT) == []
    command("run", round_file(), "--no-wait")
    assert bucket.stat(OUTPUT).size == plan["output"]["bytes"]
    assert "exists" in command("plan", round_file())[1]


def test_plan_without_a_quorum(bucket, command, round_file):
    put_updates(bucket, 2)
    status, out, _ = command("plan", round_file(updates_minCount=3), "--json")
    plan = json.loads(out)
    assert (status, plan["reason"], len(plan["updates"]["participants"])) == (0, "NoQuorumYet", 2)
    assert re.search(r"\b2 usable.*least 3", plan["message"])


@pytest.mark.parametrize(
    "aggregation",
    [{"method": "Krum", "weighting": "Uniform", "byzantine": 2}, {"maxWeightShare": 0.2}],
)
def test_plan_while_a_method_needs_more_updates(bucket, command, round_file, aggregation):
    put_updates(bucket, 2)
    file = round_file(updates_minCount=7, updates_maxCount=20, aggregation=aggregation)
    status, out, _ = command("plan", file, "--json")
    plan = json.loads(out)
    assert (status, plan["reason"], len(plan["updates"]["participants"])) == (0, "NoQuorumYet", 2)
    assert "2 of 2 " in command("plan", file)[1]


def test_plan_names_the_surplus(bucket, command, round_file):
    put_updates(bucket, 3)
    plan = json.loads(command("plan", round_file(updates_maxCount=2), "--json")[1])
    assert [row["key"] for row in plan["updates"]["surplus"]] == [f"{PREFIX}2.safetensors"]
    assert plan["reason"] == "Planned"


def test_plan_without_updates_fails(bucket, command, round_file):
    status, out, _ = command("plan", round_file(), "--json")
    assert (status, json.loads(out)["reason"]) == (3, "QuorumNotMet")


def test_collection_shows_count_and_deadline(bucket, command, round_file, monkeypatch):
    put_updates(bucket)
    status, _, err = command("run", round_file(updates_deadlineSeconds=1))
    assert status == 0
    assert re.search(r"3 of at least 2 .* 20\d\d-.*Z .*--no-wait", err)


def test_bug_shows_traceback_only_with_debug(bucket, command, round_file):
    def break_(_op, _key):
        raise KeyError("\x1b[2J")

    bucket.store.before = break_
    status, out, err = command("plan", round_file(), "--json")
    assert (status, bool(re.fullmatch(r"bug: KeyError\b.*--debug\n", err))) == (1, True)
    assert json.loads(out) == {"succeeded": False, "reason": "InternalError", "message": "KeyError"}
    _, _, err = command("plan", round_file(), "--debug")
    assert "Traceback (most recent call last)" in err
    assert err.splitlines()[-1].startswith("bug: KeyError: ")
    assert "\x1b" not in err


@pytest.mark.parametrize(
    ("error", "words"),
    [
        (
            OSError(errno.ENOSPC, "No space left on device", "out/x"),
            "No space left on device: out/x",
        ),
        (
            PermissionError(errno.EACCES, "Permission denied", "out"),
            "Permission denied: out",
        ),
        (MemoryError(), "out of memory"),
    ],
)
def test_system_error_is_not_reported_as_bug(bucket, command, round_file, error, words):
    def break_(_op, _key):
        raise error

    bucket.store.before = break_
    status, out, err = command("plan", round_file(), "--json")
    assert status == 3
    assert err.startswith(f"error: {words}")
    result = json.loads(out)
    assert result["reason"] == "MachineTrouble"
    assert result["message"].startswith(words)


def test_platform_error_shows_no_traceback(bucket, command, round_file, wired):
    def break_(_task, _number):
        raise ZeroDivisionError

    wired["open_platform"] = lambda *_: InlinePlatform(bucket.origin, break_)
    put_updates(bucket)
    status, _, err = command("run", round_file(function_backoffLimit=1), "--no-wait")
    assert status == 3
    assert "Traceback" not in err
    assert "error: FunctionFailed: " in err


def test_version(command):
    assert command("--version") == (0, f"gradsharding {__version__}\n", "")


@pytest.mark.parametrize("name", ["run", "plan", "verify", "store", "demo"])
def test_help_has_examples(command, name):
    status, out, err = command(name, "--help")
    assert (status, err) == (0, "")
    assert out.count(f"gradsharding {name} ") >= 2 + (name != "demo")
    assert "--json" in out


def test_root_help_lists_commands(command):
    status, out, _ = command("--help")
    assert status == 0
    assert not [
        name
        for name in ("run", "plan", "verify", "store", "demo", "130", "--debug")
        if name not in out
    ]
    without_a_command = command()
    assert (without_a_command[0], without_a_command[1].rstrip()) == (2, out.rstrip())


HELP = """
import sys
from gradsharding.cli import main
main(["--help"])
heavy = {"numpy", "minio", "urllib3", "yaml", "rich.progress", "kubernetes", "sklearn", "jinja2"}
sys.stderr.write(str(sorted(heavy & set(sys.modules))))
"""


def test_help_imports_no_heavy_packages():
    done = subprocess.run([sys.executable, "-c", HELP], capture_output=True, text=True, check=True)
    assert done.stderr == "[]"


@pytest.mark.parametrize(
    ("package", "extra", "options"),
    [("typer", "cli", ["--json"]), ("yaml", "operator", ["--json"]), ("rich", "cli", [])],
)
def test_missing_package_names_its_extra(round_file, package, extra, options):
    code = f"import sys; sys.modules[{package!r}] = None; from gradsharding.cli import main; sys.exit(main())"
    done = subprocess.run(
        [sys.executable, "-c", code, "plan", round_file(), *options], capture_output=True, text=True
    )
    (line,) = done.stderr.splitlines()
    kind, _, message = line.partition(": ")
    assert (done.returncode, kind) == (2, "error")
    assert package in message
    assert f"pip install '.[{extra}]'" in message
    result = {"succeeded": False, "reason": "InvalidUsage", "message": message}
    assert done.stdout == (json.dumps(result) + "\n" if options else "")


def test_error_is_reported_when_stdout_is_closed():
    code = "from gradsharding.cli import main; import sys; sys.exit(main())"
    line = [sys.executable, "-c", code, "plan", "none.yaml"]
    done = subprocess.run(
        ["sh", "-c", 'exec "$@" >&-', "sh", *line], stderr=subprocess.PIPE, text=True
    )
    assert done.returncode == 2
    assert done.stderr.startswith("error: ")
    assert done.stderr.count("\n") == 1


def test_closed_pipe_prints_no_error(round_file):
    code = "from gradsharding.cli import main; import sys; sys.exit(main())"
    reader, writer = os.pipe()
    os.close(reader)
    done = subprocess.run(
        [sys.executable, "-c", code, "--help"], stdout=writer, stderr=subprocess.PIPE, text=True
    )
    os.close(writer)
    assert done.stderr == ""


def test_plan_of_a_tiny_round_has_no_false_plurals_or_zero_sizes(bucket, command, round_file):
    put_updates(bucket, 1)
    status, out, _ = command("plan", round_file(updates_minCount=1, function_shards=1))
    text = " ".join(out.split())
    assert (status, "1 of 1 update found" in text) == (0, True), out
    assert re.search(r"1 part of [1-9]", text), out
    assert not re.search(r"\b1 (update|part|shard|tensor)s|\b0(\.0+)? MiB", text), out
