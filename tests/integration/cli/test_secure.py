"""``keygen``, ``roster``, and the options and rejections of secure aggregation in other commands."""

import json
import shlex
import stat
import subprocess
import sys
from dataclasses import replace
from pathlib import Path

import numpy as np
import pytest
from safetensors.numpy import save, save_file
from support.memory_store import MemoryStore
from support.series_kit import POINTER, series

from gradsharding._shared.secure.identity import Identity
from gradsharding._shared.secure.model_digest import model_digest
from gradsharding._shared.secure.phases import Phase, ProtocolError, message_key, published_key
from gradsharding._site.federation.participation import RoundCounts
from gradsharding._site.federation.secure.identity_file import read_identity
from gradsharding._site.joining.command.trainer import CommandTrainer
from gradsharding._site.joining.loop import JoinLoop
from gradsharding._site.joining.options import JoinOptions
from gradsharding._site.joining.workspace import Workspace
from gradsharding._site.model_files.masking import ValueOutOfRange
from gradsharding._tools.session.resources import read_series
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.session.series_file import SeriesFile
from gradsharding._tools.watching.watcher import Watcher
from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.cli.commands.client.site_display import SiteDisplay
from gradsharding.cli.live import facts, view
from gradsharding.client import Assignment

KEYS = {name: Identity.generate().public_key for name in ("east", "north", "south", "west")}
MEMBERS = ",".join(f"{name}={key}" for name, key in KEYS.items())
JOIN = ("join", "s3://federation/latest.json", "--client", "north", "--exec", "train")
PIN = ("--identity", "north.key", "--roster", "0" * 64)


@pytest.fixture(autouse=True)
def folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.fixture
def init(seaweedfs, monkeypatch, command, tmp_path):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", seaweedfs.access_key)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", seaweedfs.secret_key)
    seaweedfs.create_bucket("transfers")
    save_file({"w": np.ones(3, "f4")}, "first.safetensors")
    target = ("first.safetensors", f"s3://transfers/{tmp_path.name}/")
    return lambda *options: command("init", *target, "--endpoint", seaweedfs.endpoint, *options)


def write_series(min_count=2, **changes):
    members = [{"name": name, "publicKey": key, "weight": len(name)} for name, key in KEYS.items()]
    secure = {"members": members, "secureAggregation": {"id": "test-series", "range": 2}}
    resource = series(**secure | changes)
    template = resource["spec"]["template"]
    template["updates"]["minCount"] = min_count
    del template["updates"]["maxCount"]
    Path("series.yaml").write_text(json.dumps(resource))
    return read_series("series.yaml")


def first_pointer(spec):
    at = spec.updates_location(1)
    state = SeriesState.COLLECTING
    return Pointer(spec.name, state, 1, 3, *at, 2, None, None, "Weights", None, roster=spec.roster)


def test_keygen_writes_private_file_and_prints_only_public_key(command):
    status, out, err = command("keygen", "-o", "north.key")
    assert (status, out) == (0, read_identity("north.key").public_key + "\n")
    assert Path("north.key").read_text().splitlines()[1] not in err
    assert sys.platform == "win32" or stat.S_IMODE(Path("north.key").stat().st_mode) == 0o600


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("separator", ["\n", "\r\n", " \r\n\r\n    "])
def test_key_file_is_read_as_an_editor_saved_it(encoding, separator):
    identity = Identity.generate()
    text = f"\n{identity.to_pem().decode()}".replace("\n", separator)
    Path("north.key").write_bytes(text.encode(encoding))
    assert read_identity("north.key").public_key == identity.public_key


def test_keygen_needs_only_the_cli_extra():
    code = (
        "import sys; sys.modules.update(dict.fromkeys(['yaml', 'minio', 'jinja2', 'safetensors']));"
        "from gradsharding.cli import main; sys.exit(main(['keygen', '-o', 'north.key']))"
    )
    done = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True)
    assert done.stdout.strip() == read_identity("north.key").public_key


@pytest.mark.parametrize("file", ["north.key", "missing/north.key", "."])
def test_keygen_rejects_unusable_path_and_keeps_existing_key(command, file):
    key = json.loads(command("keygen", "-o", "north.key", "--json")[1])["public_key"]
    status, out, err = command("keygen", "-o", file)
    assert (status, out, str(Path(file)) in err) == (2, "", True)
    assert read_identity("north.key").public_key == key


@pytest.mark.parametrize(("min_count", "dropouts"), [(2, 1), (4, 0)])
def test_roster_shows_terms_without_store(command, min_count, dropouts):
    fingerprint = write_series(min_count).roster.fingerprint
    shown = json.loads(command("roster", "series.yaml", "--json")[1])
    assert shown.pop("protection").keys() == {"honest_coordinator", "cheating_coordinator"}
    assert len(shown.pop("warnings")) == 2
    assert shown == {
        "succeeded": True,
        "id": "test-series",
        "members": [{"name": n, "public_key": key, "weight": len(n)} for n, key in KEYS.items()],
        "threshold": 3,
        "range": 2.0,
        "model_digest": None,
        "version": 1,
        "largest_share": {"member": "south", "fraction": 5 / 13},
        "tolerated_dropouts": dropouts,
        "fingerprint": fingerprint,
    }
    status, out, _ = command("roster", "series.yaml")
    assert (status, {fingerprint, *KEYS, *KEYS.values()} - set(out.split())) == (0, set())


@pytest.mark.parametrize(
    ("arguments", "named"),
    [(["plain.yaml"], "secureAggregation"), ([], "--urls"), (["a", "--urls", "b"], "--urls")],
)
def test_roster_needs_one_secure_series(command, arguments, named):
    Path("plain.yaml").write_text(json.dumps(series()))
    status, _, err = command("roster", *arguments)
    assert (status, named in err) == (2, True)


def test_init_writes_pasted_keys_as_a_cluster_accepts_them(init):
    marks = dict(zip(KEYS, ("\ufeff", "\udcff\udcfe", " ", ""), strict=True))
    pasted = ",".join(f"{name}={marks[name]}{key}\r" for name, key in KEYS.items())
    assert init("--secure", "--members", pasted)[0] == 0
    text = Path("series.yaml").read_text()
    assert [key for key in KEYS.values() if f'publicKey: "{key}"' not in text] == []


def test_init_pins_excluded_tensors_too(init):
    save_file({"w": np.ones(3, "f4"), "head": np.ones(2, "f4")}, "first.safetensors")
    assert init("--secure", "--members", MEMBERS, "--exclude", "head")[0] == 0
    series = read_series("series.yaml")
    assert series.round(1, None).updates.tensors.exclude == ("head",)
    assert series.roster.model_digest == model_digest({}, [("head", "F32", [2]), ("w", "F32", [3])])


def test_init_writes_random_id_once(init):
    status, out, _ = init("--secure", "--members", MEMBERS, "--json")
    roster, commands = read_series("series.yaml").roster, json.loads(out)["commands"]
    assert (status, roster.threshold) == (0, 3)
    assert {one.name: one.public_key for one in roster.members} == KEYS
    assert {"--identity", "--roster"} <= set(shlex.split(commands["join"]))
    status, out, _ = init("--secure", "--members", MEMBERS)
    assert (status, commands["roster"] in out) == (0, True)
    assert read_series("series.yaml").roster == roster
    assert roster.model_digest == model_digest({}, [("w", "F32", [3])])
    assert init("--secure", "--members", MEMBERS, "-o", "other.yaml")[0] == 0
    assert read_series("other.yaml").roster.id != roster.id


@pytest.mark.parametrize(
    ("options", "named"),
    [
        (["--secure", "--clients", "3"], "keygen"),
        (["--secure", "--members", MEMBERS + ",fifth"], "keygen"),
        (["--members", MEMBERS], "--secure"),
        (["--secure", "--members", f"north={KEYS['north']}"], "Change --members."),
        (["--secure", "--members", MEMBERS + ",fifth=PRIVATE"], "Change --members."),
        (["--secure", "--members", MEMBERS, "--method", "FedMedian"], "Change --method."),
        (["--secure", "--members", MEMBERS, "--compression", "Int8"], "Change --compression."),
    ],
    ids=["clients", "no-key", "not-secure", "too-few", "bad-key", "method", "compression"],
)
def test_init_names_option_that_secure_aggregation_rules_out(init, options, named):
    status, _, err = init(*options)
    assert (status, named in err, "PRIVATE" in err) == (2, True, False), err
    assert not Path("series.yaml").exists()


@pytest.mark.parametrize(
    ("options", "named"),
    [
        (PIN[:2], "--roster"),
        (PIN[2:], "--identity"),
        (["--share-metrics"], "--identity"),
        ([*PIN, "--evaluate", "score"], "--share-metrics"),
        (["--identity", "missing.key", *PIN[2:]], "missing.key"),
        ([*PIN[:3], "FINGERPRINT"], "fingerprint"),
    ],
)
def test_join_rejects_secure_options_before_waiting(command, monkeypatch, options, named):
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", "key")
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", "secret")
    command("keygen", "-o", "north.key")
    with MemoryStore() as store:
        status, _, err = command(*JOIN, "--endpoint", store.origin, *options)
    assert (status, named in err, "waiting" in err) == (2, True, False), err


class FailingFederation:
    """Two rounds in which every upload fails. A round ends once the site has left it."""

    is_evaluator = False
    deadline, participation = None, RoundCounts("north")

    def __init__(self, first, error):
        self.pointers = [first, replace(first, round=2), replace(first, state=SeriesState.FINISHED)]
        self.error = error

    def wait(self, **_):
        return self.pointers[0]

    poll = wait

    def poll_if_due(self, _poll_seconds):
        return self.poll()

    @property
    def assignment(self):
        return Assignment(self.pointers[0].round, self.pointers[0].rounds, "Weights")

    def upload(self, *_, **__):
        raise self.error

    def sit_out(self):
        del self.pointers[0]


@pytest.mark.parametrize("error", [ValueOutOfRange("too large"), ProtocolError("forged keys")])
def test_join_says_why_it_drops_out_and_goes_on(tmp_path, capsys, error):
    federation = FailingFederation(first_pointer(write_series()), error)
    code = "import os; open(os.environ['GRADSHARDING_UPDATE'], 'a').write('x')"
    options = JoinOptions(CommandTrainer("train", [sys.executable, "-Sc", code]), poll_seconds=0.02)
    assert (
        JoinLoop(federation, Workspace(tmp_path / "north", "series"), options, SiteDisplay()).run()
        is SeriesState.FINISHED
    )
    lines = [line for line in capsys.readouterr().err.splitlines() if str(error) in line]
    assert [f"round {number}" in line for number, line in enumerate(lines, 1)] == [True, True]


def test_upload_urls_rejects_secure_series(command):
    write_series()
    status, _, err = command("upload-urls", "series.yaml", "north")
    assert (status, "secureAggregation" in err, "invite" in err) == (2, True, True), err


def test_plan_sizes_secure_round_before_any_update(bucket, command):
    spec = write_series()
    bucket.put(spec.initial_model, save({"w": np.ones(1000, "f4")}))
    status, out, err = command("plan", "series.yaml", "--json")
    plan = json.loads(out)
    assert (status, plan["reason"], plan["updates"]["participants"]) == (0, "NoQuorumYet", []), err
    assert plan["secure"] == {"fingerprint": spec.roster.fingerprint, "threshold": 3, "streams": 4}
    assert plan["bytes_to_read"] >= 4 * 4000
    assert spec.roster.fingerprint in command("plan", "series.yaml")[1]


def test_watch_names_open_phase_and_awaited_members(bucket):
    spec = write_series()
    prefix = spec.updates_location(1)[1]
    bucket.put(POINTER, first_pointer(spec).to_json())
    file = SeriesFile("series.yaml", spec, pytest.fail, pytest.fail)
    watcher = Watcher(file, Runtime(open_buckets=lambda *_: (bucket, bucket)))
    for phase in (Phase.KEYS, Phase.SHARES, Phase.UPDATE):
        for name in ("east", "north"):
            bucket.put(message_key(prefix, phase, name), b"{}")
        snapshot = watcher.poll()
        secure = snapshot.report.rounds[-1].secure
        awaited = ["south", "west"] if phase is Phase.KEYS else ["south"]
        assert (secure.phase, secure.awaited) == (phase, awaited)
        line = dict(facts(snapshot))["round 1"]
        assert (phase in line, [name for name in KEYS if name in line]) == (True, awaited)
        bucket.put(message_key(prefix, phase, "south"), b"{}")
        bucket.put(published_key(prefix, phase), b"{}")
    title, *lines = view(snapshot, 0).plain.splitlines()
    assert "2 delivered, 3 needed" in title
    states = dict(line.split() for line in lines[-4:])
    assert states == {
        "east": "delivered",
        "north": "delivered",
        "south": "awaited",
        "west": "absent",
    }
