"""Run a series with the commands that users type, and record what each ``join`` uses."""

import re
import shlex
import sys
import time
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from harness.backend import BUCKET, ROOT
from harness.commands import Commands
from suites.large.model import write_model
from suites.large.usage import INTERVAL_SECONDS, anonymous_bytes, disk_bytes
from suites.rounds.deployment import cpu_seconds

from gradsharding._shared.store.embedded import EmbeddedStore

ROUNDS = {"plain": 1, "Int8": 2, "secure": 1}
"""A site downloads the final model too. Only its second residual needs a second round."""

SHARDS = 4
_TRAINER = ROOT / "benchmarks/baselines/large/trainer.py"


@dataclass(frozen=True)
class Series:
    """A series to measure. ``kind`` is a key of ``ROUNDS``."""

    kind: str
    mib: int
    sites: int = 3
    is_verified: bool = True
    trainer_options: tuple[str, ...] = ()


class Site:
    """A running ``join``, and its peaks so far. All that it writes goes to ``folder``."""

    def __init__(
        self, commands: Commands, series: Series, folder: Path, seed: int, options: list[str]
    ) -> None:
        self.anonymous_bytes = 0
        self.disk_bytes = 0
        self.cpu_seconds = 0.0
        self._cpu_before_training = 0.0
        self._folder = folder
        self._marker = folder / "has-trained"
        folder.mkdir()
        arguments = [str(seed), str(self._marker), *series.trainer_options]
        trainer = shlex.join([sys.executable, str(_TRAINER), *arguments])
        places = dict.fromkeys(("TMPDIR", "XDG_CACHE_HOME", "XDG_STATE_HOME"), str(folder))
        self._process = commands.start(
            "join", f"--dir={folder / 'work'}", f"--exec={trainer}", *options, variables=places
        )

    def sample(self) -> None:
        """Update the peaks, and the CPU time of ``join`` since the trainer first started."""
        if self._process.poll() is not None:
            return
        pid = self._process.pid
        memory = anonymous_bytes(Path(f"/proc/{pid}/status"))
        self.anonymous_bytes = max(self.anonymous_bytes, memory)
        self.disk_bytes = max(self.disk_bytes, disk_bytes(self._folder, pid))
        own_cpu, _ = cpu_seconds(pid)
        if not self._marker.exists():
            self._cpu_before_training = own_cpu
        self.cpu_seconds = own_cpu - self._cpu_before_training


def measure(series: Series, folder: Path) -> dict[str, Any]:
    """Run a series on a new store, and return the largest figures of any site."""
    rounds = ROUNDS[series.kind]
    names = [f"site-{index}" for index in range(series.sites)]
    with (
        EmbeddedStore.start(folder / "store") as store,
        Commands(store, folder) as commands,
    ):
        store.create_bucket(BUCKET)
        _define(commands, series, names, folder)
        options = _invite(commands, series, names)
        commands.start("run", "series.yaml")
        sites = [
            Site(commands, series, folder / name, seed, options[name])
            for seed, name in enumerate(names)
        ]
        while commands.check():
            for site in sites:
                site.sample()
            time.sleep(INTERVAL_SECONDS)
        if series.is_verified:
            commands.run("verify", "series.yaml", f"--round={rounds}")
    _require_shards(folder, names)
    return {
        "series": series.kind,
        "mib": series.mib,
        "sites": series.sites,
        "rounds": rounds,
        "anonymous_bytes": max(site.anonymous_bytes for site in sites),
        "disk_bytes": max(site.disk_bytes for site in sites),
        "cpu_seconds_per_round": max(site.cpu_seconds for site in sites) / rounds,
    }


def _define(commands: Commands, series: Series, names: list[str], folder: Path) -> None:
    """Upload the initial model and write ``series.yaml``. Every round needs every site."""
    members = names
    options = [f"--rounds={ROUNDS[series.kind]}"]
    if series.kind == "secure":
        members = [f"{name}={_create_key(commands, name)}" for name in names]
        options.append("--secure")
    else:
        options.append(f"--min-clients={len(names)}")
    if series.kind == "Int8":
        options.append("--compression=Int8")
    initial = folder / "initial.safetensors"
    write_model(initial, series.mib)
    place = f"s3://{BUCKET}/large/"
    commands.run("init", initial.name, place, f"--members={','.join(members)}", *options)
    initial.unlink()


def _create_key(commands: Commands, name: str) -> str:
    return re.findall(r"ed25519:\S+", commands.run("keygen", f"--output={name}.key"))[0]


def _invite(commands: Commands, series: Series, names: list[str]) -> dict[str, list[str]]:
    """Invite the sites, and return the options with which each of them joins."""
    shared = [f"--shard-size={(series.mib << 10) // SHARDS}KiB", "--num-examples=100"]
    if series.kind == "secure":
        roster = commands.run("roster", "series.yaml")
        (fingerprint,) = re.findall(r"^fingerprint +(\S+)", roster, re.MULTILINE)
        shared.append(f"--roster={fingerprint}")
    options = {}
    for name in names:
        commands.run("invite", "series.yaml", name, f"--output={name}.json")
        options[name] = [f"--urls={name}.json", *shared]
        if series.kind == "secure":
            options[name].append(f"--identity={name}.key")
    return options


def _require_shards(folder: Path, names: list[str]) -> None:
    for name in names:
        shards = list((folder / name / "work/model").glob("*.safetensors"))
        if len(shards) < SHARDS:
            raise SystemExit(f"{name} ended with {len(shards)} of {SHARDS} shards.")
