"""Series with invited sites, saved between two rounds with everything that the sites keep.

The keys are made for the recording and protect nothing. The URLs are signed with the placeholder
credentials of ``scenarios.py``, for a store on loopback.
"""

import json
import os
import re
import subprocess
import time
from contextlib import contextmanager
from datetime import datetime, timedelta

from compatibility.adapter import model_digest
from compatibility.frozen import HERE
from compatibility.replay_store import ReplayStore
from compatibility.scenarios import CREDENTIALS, on_store, series_of, update

MEMBERS = ("east", "north", "west-coast")
POINTER = "latest.json"
FINAL_MODEL = "out/2/model.safetensors"
PATIENCE = 120


def with_members(members, **spec):
    series = series_of(2)
    series["spec"] |= {"members": members, **spec}
    template = series["spec"]["template"]
    del template["updates"]["maxCount"]
    template["updates"]["minCount"] = len(members)
    template["aggregation"] = {"method": "FedAvgM", "serverMomentum": 0.5}
    return series


def late_series():
    return with_members(
        [{"name": name} for name in MEMBERS],
        lateUpdates={"maxStaleness": 1},
        evaluation={"deadlineSeconds": 600},
        best={"metric": "loss", "mode": "Min"},
    )


def secure_series(public_keys, **terms):
    members = [
        {"name": name, "publicKey": key, "weight": len(name)} for name, key in public_keys.items()
    ]
    return with_members(members, secureAggregation={"id": "frozen", "range": 8, **terms})


@contextmanager
def running(*command, **variables):
    # In the user's own folder, a site's pin would refuse a later test whose store has the same port.
    state = {name: value for name, value in os.environ.items() if name == "XDG_STATE_HOME"}
    with subprocess.Popen(command, env=CREDENTIALS | state | variables) as process:
        try:
            yield process
        finally:
            process.kill()


def user_folder(sites):
    """Return the per-user state folder of the sites in this folder."""
    return sites.with_name(f"{sites.name}-user") / "gradsharding"


def running_sites(python, folder, last_round, fingerprint):
    pinned = [fingerprint] if fingerprint else []
    command = [python, HERE / "sites.py", folder, str(last_round), *pinned]
    return running(*command, XDG_STATE_HOME=str(user_folder(folder).parent))


class Recording:
    """One series on a store of its own, and each JSON document that is written to that store."""

    def __init__(self, release, store, name):
        self.release = release
        self.store = store
        self.sites = release.scratch / name
        self.file = release.scratch / f"{name}.yaml"
        self.documents = []
        self.states = {}
        for member in MEMBERS:
            (self.sites / member).mkdir(parents=True)
        store.on_write = self._note

    def _note(self, key):
        if key.endswith(".json"):
            self.documents.append({"key": key, "body": self.store.get(key)})
        if key == "updates/1/.secure/reveal.json":
            self.states["revealed"] = self.store.save()

    def command(self, *arguments):
        status, answer = self.release.run(list(map(str, arguments)))
        assert status == 0, answer
        return answer

    def define(self, series):
        self.store.put("base.safetensors", update(9))
        self.file.write_text(on_store(series, self.store.endpoint))

    def define_secure(self):
        """Give each member a key, define a secure series, and return the public keys."""
        public_keys = {}
        for member in MEMBERS:
            answer = self.command("keygen", "-o", self.sites / member / "site.key")
            public_keys[member] = answer["public_key"]
        digest = model_digest([("bias", "F32", [4]), ("weight", "F32", [64])])
        self.define(secure_series(public_keys, modelDigest=digest))
        return public_keys

    def invite(self, member, *options):
        file = self.sites / member / "invitation.json"
        self.command("invite", self.file, member, "-o", file, *options)
        return file.read_bytes()

    def runner(self):
        return running(self.release.python, "-m", "gradsharding", "run", self.file)

    def wait_for_round(self, number):
        deadline = time.monotonic() + PATIENCE
        while POINTER not in self.store.objects or self._pointer()["round"] < number:
            assert time.monotonic() < deadline
            time.sleep(0.05)

    def _pointer(self):
        return json.loads(self.store.get(POINTER))

    def wait_for_key(self, pattern):
        deadline = time.monotonic() + PATIENCE
        while not any(re.fullmatch(pattern, document["key"]) for document in self.documents):
            assert time.monotonic() < deadline, pattern
            time.sleep(0.05)

    def wait_for_pointer_field(self, name):
        deadline = time.monotonic() + PATIENCE
        while POINTER not in self.store.objects or name not in self._pointer():
            assert time.monotonic() < deadline, name
            time.sleep(0.05)

    def save(self, state):
        """Save the store under this name, and return the recording with the sites' files."""
        with self.store.lock:
            self.states[state] = self.store.save()
        files = {
            file.relative_to(self.sites).as_posix(): file.read_bytes()
            for file in self.sites.rglob("*")
            if file.is_file()
        }
        return {
            "resource": self.file.read_text(),
            "endpoint": self.store.endpoint,
            "saved_at": int(time.time()),
            "files": files,
            "user_files": {
                file.name: file.read_bytes() for file in user_folder(self.sites).glob("*.pin")
            },
            "states": self.states,
            "documents": self.documents,
        }

    def play(self, fingerprint=None):
        """Save the store and the sites' files after round 1, and the model that round 2 gives."""
        with self.runner() as runner:
            self.take_part(1, fingerprint)
            self.wait_for_round(2)
            saved = self.save("second-round-open")
            self.take_part(2, fingerprint)
            assert runner.wait(PATIENCE) == 0
        return saved | {"fingerprint": fingerprint, "final": self.store.save()}

    def take_part(self, last_round, fingerprint=None):
        with running_sites(self.release.python, self.sites, last_round, fingerprint) as sites:
            assert sites.wait(PATIENCE) == 0


def record_late(release):
    """Record pointer version 3, evaluations, and an invitation that was replaced."""
    with ReplayStore() as store:
        recording = Recording(release, store, "late")
        recording.define(late_series())
        invitations = [recording.invite(member) for member in MEMBERS]
        recording.invite(MEMBERS[0], "--replace")
        return recording.play() | {"replaced": invitations[0]}


def record_secure(release):
    """Record key files with their round records, and two secure rounds."""
    with ReplayStore() as store:
        recording = Recording(release, store, "pinned")
        public_keys = recording.define_secure()
        for member in MEMBERS:
            recording.invite(member)
        fingerprint = recording.command("roster", recording.file)["fingerprint"]
        return recording.play(fingerprint) | {"public_keys": public_keys}


def as_of_now(body, saved, endpoint):
    """Return a saved document as it would be had it just been written for ``endpoint``.

    Otherwise a test would pass until the URLs and deadlines in it expire.
    """
    elapsed = int(time.time()) - saved["saved_at"]

    def shift_unix_time(found):
        is_time = abs(int(found[0]) - saved["saved_at"]) < 30 * 24 * 3600
        return str(int(found[0]) + elapsed) if is_time else found[0]

    def shift_signing_time(found):
        moment = datetime.fromisoformat(found[0]) + timedelta(seconds=elapsed)
        return f"{moment:%Y%m%dT%H%M%SZ}"

    text = body.decode().replace(saved["endpoint"], endpoint)
    text = re.sub(r"(?<=[: ])[0-9]{10}\b", shift_unix_time, text)
    return re.sub(r"(?<=X-Amz-Date=)\w+", shift_signing_time, text).encode()


def restore_into(store, folder, saved, state):
    """Restore a state of the store, the sites' folders in ``sites/``, and ``series.yaml``."""
    store.restore(state)
    for key, found in store.objects.items():
        if key.startswith(POINTER) or key.endswith("/deadline.json"):
            found["body"] = as_of_now(found["body"], saved, store.endpoint)
    for name, body in saved["files"].items():
        file = folder / "sites" / name
        file.parent.mkdir(parents=True, exist_ok=True)
        is_invitation = file.name == "invitation.json"
        file.write_bytes(as_of_now(body, saved, store.endpoint) if is_invitation else body)
    resource = saved["resource"].replace(saved["endpoint"], store.endpoint)
    (folder / "series.yaml").write_text(resource)
