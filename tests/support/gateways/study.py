"""An invited series, run with the commands that users type. Its sites are beyond a link."""

import os
import shlex
import sys
import time
import uuid
from pathlib import Path

import numpy as np
import yaml
from safetensors.numpy import load_file, save_file
from support.gateways.link import Link
from support.gateways.process import Process

TRAINER = Path(__file__).with_name("trainer.py")
TRAINED = "the trainer is ready"
STEPS = {"north": 2, "south": 4}
"""What each site adds to the weights. These are whole numbers, so that the mean is exact."""


class Study:
    """Call ``expose``, ``start``, ``join`` and ``finish``. All processes end with ``stack``."""

    def __init__(self, stack, folder):
        self.folder = folder
        self.link = Link(stack)
        self.location = f"s3://federation/study-{uuid.uuid4().hex[:8]}/"
        self._stack = stack
        self._sites = {}

    def expose(self, kind, changes=None):
        self.gateway = kind(self._stack, self.folder, self.link.address, changes)

    def start(self, size, *, members="north", rounds=1, is_remote=False, **spec):
        """Run a series on a model of ``size`` bytes. A remote coordinator uses the gateway too."""
        self.size = size
        self._rounds = rounds
        self._initial = np.random.default_rng(0).integers(1000, size=size // 4).astype(np.float32)
        save_file({"w": self._initial}, self.folder / "initial.safetensors")
        endpoint = self.gateway.endpoint if is_remote else os.environ["GATEWAYS_STORE"]
        options = f"--members {members} --rounds {rounds} --endpoint {endpoint}"
        self.at_coordinator(f"init initial.safetensors {self.location} {options}").succeed()

        file = self.folder / "series.yaml"
        series = yaml.safe_load(file.read_text())
        series["spec"].update(spec)
        series["spec"]["template"]["store"]["publicEndpoint"] = self.gateway.endpoint
        file.write_text(yaml.safe_dump(series))
        self.invite = self.at_coordinator("invite series.yaml --all")
        self.invite.succeed()
        self.runner = self.at_coordinator("run series.yaml")

    def join(self, name="north"):
        trainer = shlex.join([sys.executable, str(TRAINER), str(STEPS[name])])
        options = f"--exec {shlex.quote(trainer)} --num-examples 1 --poll 0.5"
        self._sites[name] = self.at_site(f"join --urls {name}.json {options}")
        return self._sites[name]

    def release_trainers(self):
        (self.folder / "may-finish").touch()

    def finish(self):
        """Assert that the series ends, and that every site has the exact model."""
        self.release_trainers()
        step = np.mean([STEPS[name] for name in self._sites])
        expected = self._initial + self._rounds * step
        for name, site in self._sites.items():
            site.succeed()
            model = load_file(self.folder / name / "model.safetensors")
            assert np.array_equal(model["w"], expected)
        self.runner.succeed()

    def at_coordinator(self, arguments):
        credentials = {
            "AWS_ACCESS_KEY_ID": os.environ["GATEWAYS_ACCESS_KEY"],
            "AWS_SECRET_ACCESS_KEY": os.environ["GATEWAYS_SECRET_KEY"],
        }
        return self._spawn([], arguments, credentials)

    def at_site(self, arguments):
        return self._spawn(self.link.at_site, arguments, {})

    def _spawn(self, place, arguments, credentials):
        checkout = os.environ["GATEWAYS_CHECKOUT"]
        environment = {
            **os.environ,
            **credentials,
            "PYTHONPATH": f"{checkout}/operator:{checkout}/reducer_image",
            "AWS_CA_BUNDLE": str(self.gateway.certificate),
            "XDG_CACHE_HOME": str(self.folder / "cache"),
        }
        words = shlex.split(arguments)
        number = len(list(self.folder.glob("*.log")))
        log = self.folder / f"{number}-{words[0]}.log"
        command = [*place, sys.executable, "-m", "gradsharding", *words]
        return self._stack.enter_context(Process(command, log, cwd=self.folder, env=environment))


class Upload:
    """Lets a site finish its training for a round, and measures the upload that follows."""

    def __init__(self, study, site, number=1):
        site.wait_until(lambda: site.output.count(TRAINED) >= number)
        self._study = study
        self._site = site
        self._number = number
        self._bytes_before = study.link.sent_bytes
        self._started = time.monotonic()
        study.release_trainers()

    @property
    def traffic(self):
        """The bytes on the uplink, as a multiple of the update's size."""
        return (self._study.link.sent_bytes - self._bytes_before) / self._study.size

    def reach(self, traffic):
        self._site.wait_until(lambda: self.traffic >= traffic)

    def finish(self):
        """Wait for the delivery, and return its traffic."""
        delivered = f"round {self._number}: uploaded"
        # A site that cannot deliver would try forever.
        self._site.wait_until(lambda: self._site.has_printed(delivered) or self.traffic > 5)
        traffic = self.traffic
        seconds = time.monotonic() - self._started
        print(f"measured: {seconds:.1f} s, {traffic:.2f} times the update's bytes")
        assert self._site.has_printed(delivered)
        return traffic
