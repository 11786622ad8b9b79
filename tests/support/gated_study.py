"""A series from ``init``, run with the commands that users type, on a store that a test disturbs.

Each trainer waits at a gate, so a fault can be placed at a known point of a round:

    study.init(8, "--members north,south --rounds 2")
    study.command("invite series.yaml --all").succeed()
    runner = study.command("run series.yaml")
    study.join("north")
    study.join("south")
    study.wait_until_training(1)
    minio.restart_in_turn()
    study.release(1)
"""

import os
import shlex
import sys
from pathlib import Path

import numpy as np
import yaml
from safetensors.numpy import save_file
from support.environment import without_aws
from support.gateways.process import Process

MIB = 1 << 20

_TRAINER = """
import os, pathlib, sys, time
import numpy as np
from safetensors.numpy import load_file, save_file
name, number, parent = sys.argv[1], os.environ["GRADSHARDING_ROUND"], os.getppid()
with open(f"{name}.trained", "a") as trained:
    print(number, file=trained)
weights = load_file(os.environ["GRADSHARDING_MODEL"])["w"]
random = np.random.default_rng([int(number), *name.encode()])
change = random.standard_normal(weights.shape, np.float32) / 100
save_file({"w": weights + change}, os.environ["GRADSHARDING_UPDATE"])
while not pathlib.Path(f"{name}.gate-{number}").exists():
    if os.getppid() != parent:
        sys.exit("the site was killed")
    time.sleep(0.05)
"""


class GatedStudy:
    """Call ``init``, start a runner, ``join`` each site, and ``release`` each round.

    Args:
        stack: Ends all processes.
        folder: The working folder of all commands.
        store: A ``support.e2e.federation.Store``, in which the study creates a bucket.
        checkout: The code that the commands run. Default: this checkout.
    """

    def __init__(self, stack, folder, store, checkout=None):
        self.folder = folder
        self.file = folder / "series.yaml"
        self.federation = store.federation()
        self.name = self.federation.name
        self.sites = {}
        self.variables = {}
        """Further environment variables of all processes."""
        self._stack = stack
        self._checkout = checkout or Path(__file__).parents[2]
        (folder / "train.py").write_text(_TRAINER)

    def init(self, mib, options):
        """Run ``init`` with these options on a model of that size, and return the resource."""
        weights = np.random.default_rng(0).standard_normal((mib * MIB // 4096, 1024), np.float32)
        save_file({"w": weights}, self.folder / "initial.safetensors")
        location = f"s3://{self.name}/training/ --endpoint {self.federation.endpoint}"
        self.command(f"init initial.safetensors {location} --name {self.name} {options}").succeed()
        return self.load()

    def load(self):
        return yaml.safe_load(self.file.read_text())

    def save(self, series):
        self.file.write_text(yaml.safe_dump(series))

    def command(self, arguments):
        """Start a command that has the store's keys."""
        access_key, secret_key = self.federation.store.keys
        keys = {"AWS_ACCESS_KEY_ID": access_key, "AWS_SECRET_ACCESS_KEY": secret_key}
        return self._spawn(arguments, keys)

    def join(self, name, access=None):
        """Start a site with the file that ``invite`` wrote, or with keys and these options."""
        trainer = shlex.quote(shlex.join([sys.executable, "train.py", name]))
        options = f"--dir {name} --exec {trainer} --num-examples 10 --poll 0.5"
        if access is None:
            self.sites[name] = self._spawn(f"join --urls {name}.json {options}", {})
        else:
            self.sites[name] = self.command(f"join {access} {options}")
        return self.sites[name]

    def train(self, name, script, libraries):
        """Start a site that is a Python script, with a further folder of libraries."""
        self.sites[name] = self._start(name, ["-c", script], {}, [libraries])

    def trained_rounds(self, name):
        """Return the round of each time that a site has started its trainer."""
        file = self.folder / f"{name}.trained"
        return [int(line) for line in file.read_text().split()] if file.exists() else []

    def wait_until_training(self, number):
        for name, site in self.sites.items():
            site.wait_until(lambda name=name: number in self.trained_rounds(name))

    def release(self, number, *names):
        """Let these sites, or all, finish their training for a round."""
        for name in names or self.sites:
            (self.folder / f"{name}.gate-{number}").touch()

    def _spawn(self, arguments, keys):
        words = shlex.split(arguments)
        return self._start(words[0], ["-m", "gradsharding", *words], keys)

    def _start(self, name, arguments, keys, libraries=()):
        environment = without_aws() | keys | self.variables
        packages = [str(self._checkout / package) for package in ("operator", "reducer_image")]
        environment["PYTHONPATH"] = os.pathsep.join([*packages, *libraries])
        environment["XDG_CACHE_HOME"] = str(self.folder / "cache")
        number = len(list(self.folder.glob("*.log")))
        log = self.folder / f"{number}-{name}.log"
        command = [sys.executable, *arguments]
        return self._stack.enter_context(Process(command, log, cwd=self.folder, env=environment))
