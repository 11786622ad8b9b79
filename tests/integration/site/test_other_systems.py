"""The client library and commands on simulated Windows and macOS (see support.other_systems)."""

import json
import subprocess
import sys
import textwrap
import time
import uuid

import numpy as np
import pytest
import safetensors.numpy
from support.environment import without_aws
from support.other_systems import command
from support.round_kit import checkpoint, tensors
from support.sweeps import soak

from gradsharding._site.model_files.filesystem import exclusive_lock
from gradsharding.api.pointer import Model, Pointer, SeriesState

MIB = 1 << 20
BUCKET = "other-systems"


class Machine:
    """Starts simulated processes in one directory, with the code page of a redirected Windows console."""

    def __init__(self, directory):
        self.directory = directory
        self.environment = without_aws()
        self.environment["PYTHONIOENCODING"] = "cp1252"

    def start(self, system, *arguments):
        return subprocess.Popen(
            command(system, *arguments),
            cwd=self.directory,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            encoding="cp1252",
        )

    def run(self, system, *arguments, status=0):
        with self.start(system, *arguments) as process:
            out, err = process.communicate()
        assert process.returncode == status, err
        return out

    def python(self, system, program, status=0):
        return self.run(system, "-c", textwrap.dedent(program), status=status)

    def cli(self, system, *arguments, status=0):
        return json.loads(
            self.run(system, "-m", "gradsharding", *arguments, "--json", status=status)
        )

    def files(self):
        return sorted(path.name for path in self.directory.iterdir())


@pytest.fixture
def machine(tmp_path):
    return Machine(tmp_path)


@pytest.fixture
def bucket(seaweedfs, machine):
    machine.environment |= {
        "AWS_ACCESS_KEY_ID": seaweedfs.access_key,
        "AWS_SECRET_ACCESS_KEY": seaweedfs.secret_key,
        "AWS_ENDPOINT_URL": seaweedfs.endpoint,
    }
    return seaweedfs.create_bucket(BUCKET)


@pytest.fixture
def prefix():
    return f"{uuid.uuid4().hex}/"


def test_simulation_enforces_windows_rules(machine):
    out = machine.python(
        "win32",
        """
        import mmap, os, signal
        def fails(call, *arguments):
            try:
                call(*arguments)
            except (OSError, ImportError, AttributeError) as error:
                print(type(error).__name__)
        with open("a", "wb+") as file:
            file.truncate(1)
            fails(os.rename, "a", "b")
            mapping = mmap.mmap(file.fileno(), 1)
        fails(os.unlink, "a")
        mapping.close()
        os.unlink("a")
        fails(open, "a:b", "wb")
        fails(__import__, "fcntl")
        fails(getattr, os, "pread")
        fails(getattr, signal, "SIGHUP")
        """,
    )
    assert out.split() == [
        *["PermissionError"] * 2,
        "OSError",
        "ModuleNotFoundError",
        *["AttributeError"] * 2,
    ]


@pytest.mark.parametrize(
    ("system", "name", "unavailable"),
    [
        ("win32", "Windows", ["run r.yaml", "plan r.yaml", "store --dir s3", "demo", "operator"]),
        soak("darwin", "macOS", []),
    ],
)
def test_help_works_and_linux_commands_are_rejected(machine, system, name, unavailable):
    out = machine.python(
        system,
        f"""
        import sys
        from gradsharding.cli import main
        sys.stderr = sys.stdout
        for line in ("--help", "join --help", "store --help"):
            assert main(line.split()) == 0, line
        for line in {unavailable}:
            assert main(line.split()) == 2, line
        """,
    )
    assert "--exec" in out
    errors = [line for line in out.splitlines() if line.startswith("error:")]
    for line, error in zip(unavailable, errors, strict=True):
        assert all(word in error for word in (f"gradsharding {line.split()[0]}", name, "Linux"))
    assert machine.files() == []


@pytest.mark.parametrize("system", ["win32", pytest.param("darwin", marks=pytest.mark.soak)])
def test_upload_then_resume_killed_download(machine, bucket, prefix, tmp_path, system):
    update = tmp_path / "\u75c5\u9662.safetensors"  # not in the console's code page
    values = np.random.default_rng(0).random(17 * MIB // 4, np.float32)
    safetensors.numpy.save_file({"w": values}, update, {"num_examples": "7"})
    data, key = update.read_bytes(), prefix + update.name
    machine.run(system, "-m", "gradsharding", "upload", update.name, f"s3://{BUCKET}/{prefix}")
    assert bucket.get(key) == data

    machine.python(
        system,
        f"""
        import os
        from gradsharding.client import Store, download
        store = Store.from_environment(os.environ["AWS_ENDPOINT_URL"], {BUCKET!r})
        download(store, {key!r}, "model", parallel=1, progress=lambda done, _: done and os._exit(9))
        """,
        status=9,
    )
    (tmp_path / "model").write_bytes(b"previous round")
    result = machine.cli(system, "download", f"s3://{BUCKET}/{key}", "model")
    assert result["bytes_received"] == len(data) - 8 * MIB
    assert (tmp_path / "model").read_bytes() == data
    assert machine.files() == ["model", update.name]


def test_windows_transfers_sharded_checkpoint(machine, bucket, prefix, tmp_path):
    files = checkpoint(tensors(0))
    (tmp_path / "site").mkdir()
    for name, body in files.items():
        (tmp_path / "site" / name).write_bytes(body)
    key = machine.cli("win32", "upload", "site", f"s3://{BUCKET}/{prefix}")["key"]
    machine.cli("win32", "download", f"s3://{BUCKET}/{key}", "copy")
    assert {path.name: path.read_bytes() for path in (tmp_path / "copy").iterdir()} == files


def test_windows_rejects_concurrent_download(machine, bucket, prefix, tmp_path):
    bucket.put(f"{prefix}model", b"model")
    with exclusive_lock(tmp_path / "model.partial.lock"):
        result = machine.cli("win32", "download", f"s3://{BUCKET}/{prefix}model", status=4)
        assert machine.files() == ["model.partial.lock"]
    assert result["reason"] == "StoreRefused"
    assert "Another process" in result["message"]


@pytest.mark.parametrize(
    ("system", "names"),
    [("win32", ["C:model.safetensors"]), ("darwin", ["A.safetensors", "a.safetensors"])],
)
def test_download_rejects_unusable_names_in_index(machine, bucket, prefix, system, names):
    key = f"{prefix}model.safetensors.index.json"
    bucket.put(key, json.dumps({"weight_map": {name: name for name in names}}).encode())
    for name in names:
        bucket.put(prefix + name, b"tensors")
    result = machine.cli(system, "download", f"s3://{BUCKET}/{key}", "copy", status=4)
    assert result["reason"] == "StoreRefused"
    assert all(repr(name) in result["message"] for name in names)
    assert machine.files() == []


def test_windows_commands_reject_unusable_default_names(machine, bucket):
    out = machine.python(
        "win32",
        f"""
        import sys
        from gradsharding.cli import main
        sys.stderr = sys.stdout
        assert main(["download", "s3://{BUCKET}/model-12:00"]) == 2
        assert main(["join", "s3://{BUCKET}/p.json", "--client", "site:7", "--exec", "train"]) == 2
        """,
    )
    download, join = out.splitlines()
    assert ("'model-12:00'" in download, "FILE" in download) == (True, True)
    assert ("'site:7'" in join, "--dir" in join) == (True, True)


def test_windows_file_names_and_command_lines(machine, tmp_path):
    program = tmp_path / "bin" / "train"
    program.parent.mkdir()
    program.touch(0o755)
    machine.environment["PATH"] = str(program.parent)
    valid = ["model.safetensors", "console.json", "com10.txt", ".config", "..", ""]
    invalid = ["a:b", "..\\a", "a?", "a\x01", "a.", "a ", "nul", "CON.json", "com1 .tar.gz"]
    lines = [r"""C:\env\python.exe "C:\My Models\" 'a b' --tag=#1 \\host\share""", "train -x"]
    out = machine.python(
        "win32",
        f"""
        import json
        from gradsharding.cli.systems import split_command
        from gradsharding._site.transport.objects.file_names import ends_with_separator, file_name_problem
        assert ends_with_separator("models" + chr(92))
        print(json.dumps([name for name in {valid + invalid} if file_name_problem([name])]))
        print(json.dumps([split_command(line) for line in {lines}]))
        """,
    )
    rejected, words = map(json.loads, out.splitlines())
    assert rejected == invalid
    assert words == [
        [r"C:\env\python.exe", "C:\\My Models\\", "a b", "--tag=#1", r"\\host\share"],
        [str(program), "-x"],
    ]


def test_windows_replaces_model_while_its_tensors_are_alive(machine):
    machine.python(
        "win32",
        """
        import numpy as np
        from gradsharding.client import load
        from gradsharding.numpy import load_aggregate, save_update
        path = save_update({"w": np.ones(4)}, "m.safetensors", num_examples=1)
        loaded = load(path)
        save_update({"w": np.full(4, 3.0)}, path, num_examples=1, as_delta=path)
        assert loaded["w"].tolist() == [1] * 4 and not loaded["w"].flags.writeable
        assert load_aggregate({"w": np.zeros(4)}, path, as_delta=True)["w"].tolist() == [2] * 4
        """,
    )
    assert machine.files() == ["m.safetensors"]


def test_windows_retries_replacing_open_file_then_keeps_download(machine, bucket, prefix, tmp_path):
    bucket.put(f"{prefix}model", b"new")
    (tmp_path / "model").write_bytes(b"old")
    out = machine.python(
        "win32",
        f"""
        import time
        from gradsharding.cli import main
        line = ["download", "s3://{BUCKET}/{prefix}model", "model", "--json"]
        reader = open("model", "rb")
        time.sleep = lambda seconds: None
        assert main(line) == 3
        assert reader.read() == b"old"
        time.sleep = lambda seconds: reader.close()
        assert main(line) == 0
        """,
    )
    failed, resumed = map(json.loads, out.splitlines())
    assert failed["reason"] == "MachineTrouble"
    assert "open" in failed["message"]
    assert failed["message"].endswith("model")
    assert resumed["bytes_received"] == 0
    assert (tmp_path / "model").read_bytes() == b"new"


def test_read_only_files_are_deleted_and_replaced(machine):
    out = machine.python(
        "win32",
        """
        from pathlib import Path
        from gradsharding._site.federation.state_folder import StateFolder
        from gradsharding._site.model_files.filesystem import remove_path
        def read_only(path):
            path.parent.mkdir(parents=True, exist_ok=True)
            path.touch(0o400)
            return path
        try:
            read_only(Path("update/weights")).unlink()
        except PermissionError:
            print("denied")
        remove_path(Path("update"))

        state = StateFolder(Path("state"))
        for name in ("model.record", "spare", "scratch/left"):
            read_only(state.path / name)
        with state.opened():
            state.write("model", {})
            state.free_spare()
            read_only(state.path / "spare")
            print(state.take_spare(), list(state.scratch.iterdir()))
        read_only(state.path / "residual.safetensors")
        state.remove()
        """,
    )
    assert out.splitlines() == ["denied", "None []"]
    assert machine.files() == []


TRAINER = """
import os
from gradsharding.client import load
from gradsharding.numpy import save_update
model = load(os.environ["GRADSHARDING_MODEL"])
save_update({"w": model["w"] + 1}, os.environ["GRADSHARDING_UPDATE"], num_examples=5)
"""


@pytest.mark.parametrize(
    ("system", "script"),
    [("win32", r"code\train.py"), pytest.param("darwin", "train.py", marks=pytest.mark.soak)],
)
def test_join_trains_and_uploads(machine, bucket, prefix, tmp_path, system, script):
    (tmp_path / script).write_text(TRAINER)
    (tmp_path / "site").mkdir()
    for name in ("model.safetensors", "update.safetensors"):
        (tmp_path / "site" / name).write_bytes(b"previous round")
    body, key = safetensors.numpy.save({"w": np.ones(4)}), f"{prefix}model.safetensors"
    bucket.put(key, body)
    model = Model(BUCKET, key, bucket.stat(key).etag, len(body))
    updates = f"{prefix}1/"

    def publish(state):
        pointer = Pointer("s", state, 1, 1, BUCKET, updates, 1, None, None, "Weights", model)
        bucket.put(f"{prefix}latest.json", pointer.to_json())

    publish(SeriesState.COLLECTING)
    arguments = (f"s3://{BUCKET}/{prefix}latest.json", "--client", "site")
    trainer = f'"{sys.executable}" {script}'
    with machine.start(system, "-m", "gradsharding", "join", *arguments, "--exec", trainer) as join:
        try:
            while join.poll() is None and not list(bucket.list(updates)):
                time.sleep(0.05)
            publish(SeriesState.FINISHED)
            _, err = join.communicate()
        finally:
            join.kill()
    assert join.returncode == 0, err
    update = safetensors.numpy.load(bucket.get(f"{updates}site.safetensors"))
    assert update["w"].tolist() == [2] * 4
