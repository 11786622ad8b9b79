"""A series with three sites, whose administrator runs the commands of the guides."""

import json
import os
import re
import subprocess
import sys

import numpy as np
import safetensors.numpy
from support.doc_pages import text
from support.e2e.coordinator import Coordinator
from support.e2e.waiting import wait_for
from support.invitation_secrets import empty_secret, invitation_in
from support.member_scenario import MODEL, PATIENCE, STEPS, Site
from support.secure_kit import identity_of
from support.secure_scenario import CHANGES, MOMENTUM, TRAINER

from gradsharding._shared.secure.model_digest import model_digest
from gradsharding.api.series import parse_series

ROUNDS = 2
START = np.arange(1, 1001, dtype=np.float32) / 8
"""Every model is a multiple of 1/8, which float32 holds exactly, so results need no tolerance."""


def undisturbed_models():
    """Yield each round's number and tensor. A lost update or lost momentum would change it."""
    model = START
    velocity = 0.0
    for number in range(1, ROUNDS + 1):
        velocity = MOMENTUM * velocity + sum(STEPS.values()) / len(STEPS)
        model = model + velocity
        yield number, model


def commands_of(guide, heading):
    section = text(f"guides/{guide}").partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    blocks = re.findall(r"(?ms)^```sh\n(.*?)^```", section)
    assert blocks, f"{guide} has no commands under {heading}"
    return "".join(blocks)


def run_commands(script, namespace, folder, **variables):
    """Run a guide's commands in a test's namespace and folder. Return the output."""
    script = script.replace("-n federation", f"-n {namespace.name}")
    done = subprocess.run(
        ["bash", "-e", "-o", "pipefail", "-c", script],
        cwd=folder,
        env=os.environ | variables,
        capture_output=True,
        text=True,
        timeout=2 * PATIENCE,
        check=False,
    )
    assert done.returncode == 0, f"{script}{done.stderr}"
    return done.stdout


class AdministeredSeries:
    """The series ``training``. Its sites are ``join`` processes outside the cluster."""

    def __init__(self, namespace, operators, federation, folder):
        self.namespace = namespace
        self.bucket = federation.bucket
        self.runner = Coordinator(namespace, operators, federation, folder)
        self.runner.name = "training"
        self.sites = [Site(name, folder, sys.executable, TRAINER) for name in STEPS]
        self._folder = folder

    def start(self, is_secure):
        self.bucket.put(MODEL.format(round=0), safetensors.numpy.save({"w": START}))
        members = [{"name": name, "secretName": f"{name}-invitation"} for name in STEPS]
        for member in members:
            self.namespace.apply(empty_secret(member["secretName"]))
            if is_secure:
                member["publicKey"] = identity_of(member["name"]).public_key
        self.runner.changes = {"optimizer": CHANGES["optimizer"]}
        if is_secure:
            pin = {"modelDigest": model_digest({}, [("w", "F32", START.shape)])}
            self.runner.changes = CHANGES | {
                "secureAggregation": CHANGES["secureAggregation"] | pin
            }
        self.runner.apply(members, ROUNDS)
        for site in self.sites:
            site.start(*(self._secure_flags(site) if is_secure else ["--num-examples=10"]))
        self.runner.start()
        for site in self.sites:
            invitation = site.wait_for("its invitation", lambda site=site: self.invitation_of(site))
            # The site starts as soon as the file exists, so it must appear whole.
            partial = site.folder / "partial"
            partial.write_text(json.dumps(invitation.to_document()))
            partial.rename(site.file)

    def stop(self):
        for site in self.sites:
            site.kill()
            print(f"--- {site.name}\n{site.log}")

    def follow(self, guide, heading, site=None, **variables):
        """Run a section's commands in this namespace, with ``site`` as north. Return the output."""
        script = commands_of(guide, heading)
        if site is not None:
            script = script.replace("north-invitation", f"{site.name}-invitation")
            script = script.replace("north.json", str(site.file))
        return run_commands(script, self.namespace, self._folder, **variables)

    def invitation_of(self, site):
        """Return the invitation in the member's Secret, or None."""
        path = f"api/v1/namespaces/{self.namespace.name}/secrets/{site.name}-invitation"
        return invitation_in(self.namespace.api.get(path))

    def reach_middle_of(self, number):
        """Wait until the first site has delivered, while the others train."""
        for site in self.sites:
            site.wait_until_training(number)
        self.deliver(self.sites[0], number)

    def deliver(self, site, number):
        site.release(number)
        key = f"sites/{number}/updates/{site.name}.safetensors"
        site.wait_for("its update", lambda: self.bucket.stat(key))

    def release(self, number):
        for site in self.sites:
            site.release(number)

    def wait_until_status_has(self, words):
        def is_shown():
            return words in json.dumps(self.runner.get().get("status"))

        wait_for(f"{words} in the status", is_shown, PATIENCE, every=0.5)

    def assert_ends_undisturbed(self):
        self.runner.wait_until_finished()
        for number, expected in undisturbed_models():
            model = safetensors.numpy.load(self.bucket.get(MODEL.format(round=number)))
            np.testing.assert_array_equal(model["w"], expected, f"round {number}", strict=True)
        for site in self.sites:
            assert site.process.wait(PATIENCE) == 0
            assert site.model == self.bucket.get(MODEL.format(round=ROUNDS))

    def _secure_flags(self, site):
        key = site.folder / "site.key"
        key.touch(mode=0o600)
        key.write_bytes(identity_of(site.name).to_pem())
        roster = parse_series(json.loads(self.runner.file.read_text())).roster
        return ["--identity", key.name, "--roster", roster.fingerprint]
