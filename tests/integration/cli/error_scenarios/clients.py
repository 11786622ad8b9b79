"""Errors of ``upload``, ``download``, ``join`` and ``upload-urls``."""

import fcntl
import json
import sys

from integration.cli.error_scenarios.harness import PREFIX, Scenario, valid_update
from support.update_files import update

INDEX = "m.safetensors.index.json"
POINTER = {
    "version": 1, "series": "digits", "state": "Collecting", "round": 4, "rounds": 9, "prefix": PREFIX,
    "min_count": 1, "max_count": None, "deadline": None, "content": "Weights", "model": None,
}  # fmt: skip


def upload(body, name="client.safetensors"):
    def run(cli):
        (cli.folder / name).write_bytes(body)
        return cli.command("upload", name, cli.url(PREFIX))

    return run


def download(key, *arguments):
    return lambda cli: cli.command("download", cli.url(key), *arguments)


def key_in_use(cli):
    cli.put("client.safetensors", b"other")
    return upload(valid_update())(cli)


def empty_checkpoint(cli):
    (cli.folder / "checkpoint").mkdir()
    return cli.command("upload", "checkpoint", cli.url(PREFIX))


def issue_urls(cli):
    assert cli.command("upload-urls", cli.round_file(), "a", "--dir", ".") == 0
    return cli.folder / "a.json"


def invalid_urls(cli):
    return cli.command("download", "--urls", cli.write("{}", "urls.json"))


def expired_urls(cli):
    file = issue_urls(cli)
    file.write_text(json.dumps(json.loads(file.read_text()) | {"expires": 1}))
    cli.reject("AccessDenied", "GET")
    return cli.command("download", "--urls", file)


def unwritable_directory(cli):
    cli.write("", "file")
    return cli.command("upload-urls", cli.round_file(), "a", "--dir", "file/urls")


def index_of(name):
    def run(cli):
        cli.bucket.put(INDEX, json.dumps({"weight_map": {"w": name}}).encode())
        return download(INDEX, "model")(cli)

    return run


def index_to_file(cli):
    cli.write("", "model")
    return download(INDEX, "model")(cli)


def concurrent_download(cli):
    cli.bucket.put("model", b"model")
    with (cli.folder / "model.partial.lock").open("wb") as other:
        fcntl.flock(other, fcntl.LOCK_EX)
        return download("model")(cli)


def checksum_mismatch(cli):
    cli.bucket.put("model", b"model")
    manifest = {
        "parts": [{"bytes": 5, "sha256": "0" * 64}],
        "output": {"etag": cli.bucket.stat("model").etag},
    }
    cli.bucket.put("model.manifest.json", json.dumps(manifest).encode())
    return download("model")(cli)


def interrupted(cli):
    """Interrupt an upload, then a download."""
    cli.rules.append(lambda request: cli.interrupt() if request.method == "PUT" else None)
    assert upload(valid_update())(cli) == 130
    cli.rules[:] = [lambda request: cli.interrupt() if "Range" in request.headers else None]
    cli.bucket.put("model", b"model")
    return download("model")(cli)


def join(trainer, pointer=POINTER):
    def run(cli):
        cli.bucket.put("latest.json", json.dumps(pointer | {"bucket": cli.bucket.name}).encode())
        return cli.command("join", cli.url("latest.json"), "--client", "a", "--exec", trainer)

    return run


REJECTED, USAGE = (2, "UpdateRejected"), (2, "InvalidUsage")
DENIED, GONE = (4, "StoreRefused"), (4, "ObjectGone")

# fmt: off
TRANSFERS = [
    Scenario("no-example-count", upload(update(w=("F32", 4, [9]))), *REJECTED, "num_examples"),
    Scenario("not-an-update", upload(b"text"), *REJECTED, "4 bytes"),
    Scenario("unsupported-suffix", upload(b"text", "model.csv"), *REJECTED, "model.csv"),
    Scenario("foreign-format", upload(b"text", "model.h5"), *REJECTED, "HDF5"),
    Scenario("tensorflow-checkpoint", upload(b"text", "model.ckpt.index"), *REJECTED, "model.ckpt.index"),
    Scenario("empty-checkpoint", empty_checkpoint, *REJECTED, "model.safetensors.index.json"),
    Scenario("missing-directory", download("model", "none/model"), *USAGE, "none"),
    Scenario("index-without-directory", download(INDEX), *USAGE, "several files"),
    Scenario("index-to-file", index_to_file, *USAGE, "model is a file"),
    Scenario("invalid-url-file", invalid_urls, 2, "InvalidManifest", "urls.json"),
    Scenario("unwritable-directory", unwritable_directory, 3, "MachineTrouble", "file/urls"),
    Scenario("key-in-use", key_in_use, *DENIED, f"{PREFIX}client.safetensors"),
    Scenario("invalid-index", index_of("../m.safetensors"), *DENIED, INDEX),
    Scenario("concurrent-download", concurrent_download, *DENIED, "process"),
    Scenario("checksum-mismatch", checksum_mismatch, *DENIED, "'model'"),
    Scenario("expired-urls", expired_urls, *DENIED, "1970-01-01"),
    Scenario("no-model", download("r/model.safetensors"), *GONE, "r/model.safetensors"),
    Scenario("missing-model-file", index_of("model-00001-of-00002.safetensors"), *GONE, "model-00001-of-00002.safetensors"),
    Scenario("transfer-interrupted", interrupted, 130, "Interrupted", "again"),
]

JOIN = [
    Scenario("invalid-pointer", join("true", {}), 2, None, "latest.json"),
    Scenario("missing-trainer", join("no-such-command"), 2, None, "no-such-command"),
    Scenario("trainer-fails", join(f"{sys.executable} -c 'raise SystemExit(7)'"), 3, None, "status 7"),
    Scenario("trainer-killed", join("sh -c 'kill -9 $$'"), 3, None, "SIGKILL"),
    Scenario("trainer-needs-shell", join("CUDA_VISIBLE_DEVICES=0 python train.py"), 2, None, "env CUDA_VISIBLE_DEVICES="),
    Scenario("trainer-writes-nothing", join(f"{sys.executable} -c pass"), 3, None, "a/update.safetensors"),
    Scenario("series-failed", join("true", POINTER | {"state": "Failed"}), 3, None, "digits failed in round 4"),
]
# fmt: on
