"""The life of a series with secure aggregation, for any runner of ``member_scenario``.

Sites are ``join`` processes whose trainers wait at a gate. No step waits for a deadline: the round
in which a site is killed goes on once that member is removed, which also changes the roster.
The series starts with a roster of version 1, and moves to version 2 for its last round.
"""

import json
import sys
from contextlib import ExitStack

import numpy as np
import safetensors.numpy
from support.e2e.waiting import wait_for
from support.member_scenario import MODEL, PATIENCE, POINTER, Site
from support.unpinned_series import begin_unpinned

MOMENTUM = 0.5
CHANGES = {
    "secureAggregation": {"id": "secure-scenario", "range": 8},
    "optimizer": {"method": "FedAvgM", "serverLearningRate": 1.0, "serverMomentum": MOMENTUM},
}
"""What the runner must pass to ``series_spec``."""
STEPS = {"east": 0.5, "north": 1.0, "south": 2.0, "west": 6.0}
WEIGHTS = {"east": 1, "north": 2, "south": 3, "west": 4}
USED = {1: list(STEPS), 2: ["east", "north", "south"], 3: ["east", "north", "south"]}
START = {
    "conv.weight": np.random.default_rng(0).standard_normal((30, 40), np.float32),
    "bn.weight": np.ones(30, np.float32),
    "bn.running_mean": np.zeros(30, np.float32),
    "bn.running_var": np.ones(30, np.float32),
    "bn.num_batches_tracked": np.array(0, np.int64),
}
BATCHES = 5

# It adds its step to every float, and writes no example count. It avoids NumPy's slow import.
TRAINER = f"""
import array, json, os, pathlib, struct, sys, time
number, parent = os.environ["GRADSHARDING_ROUND"], os.getppid()
pathlib.Path("training-" + number).touch()
while not os.path.exists("gate-" + number):
    if os.getppid() != parent:
        sys.exit("the site was killed")
    time.sleep(0.05)
body = bytearray(pathlib.Path(os.environ["GRADSHARDING_MODEL"]).read_bytes())
start = 8 + struct.unpack_from("<Q", body)[0]
header = json.loads(body[8:start])
header.pop("__metadata__", None)
for tensor in header.values():
    code, step = ("q", {BATCHES}) if tensor["dtype"] == "I64" else ("f", float(sys.argv[1]))
    low, high = (start + offset for offset in tensor["data_offsets"])
    new = (value + step for value in array.array(code, body[low:high]))
    body[low:high] = array.array(code, new).tobytes()
head = json.dumps(header).encode()
update = struct.pack("<Q", len(head)) + head + body[start:]
pathlib.Path(os.environ["GRADSHARDING_UPDATE"]).write_bytes(update)
pathlib.Path(os.environ["GRADSHARDING_METRICS"]).write_text(json.dumps(dict(loss=float(sys.argv[1]))))
"""


class SecureScenario:
    """Call ``run``. ``runner`` was given CHANGES, and its ``file`` is the resource file.

    ``command`` runs the CLI with the coordinator's credentials, and returns (status, out, err).
    """

    used = USED
    """The members in each successful round. A subclass changes it together with ``play``."""

    def __init__(self, runner, command, bucket, folder, python=sys.executable):
        self.runner, self.command, self.bucket, self.folder = runner, command, bucket, folder
        self.sites = {name: Site(name, folder, python, TRAINER, STEPS[name]) for name in STEPS}
        self.keys, self.fingerprints = {}, []

    def run(self):
        """Play the scenario and check it."""
        self.bucket.put(MODEL.format(round=0), safetensors.numpy.save(START))
        with ExitStack() as stack:
            stack.callback(self._print_logs)
            for site in self.sites.values():
                stack.callback(site.kill)
            self._set_up()
            self.play()
            assert json.loads(self.bucket.get(POINTER))["version"] == 5
            self._check_models()
            self._check_logs()

    def play(self):
        """Go from the first round, in which the sites wait at their gates, to the end."""
        for site in self.sites.values():
            site.release(1)
        self._lose_site()
        self._pin_new_roster()
        self._check_reports()

    def _set_up(self):
        for name, site in self.sites.items():
            self.keys[name] = self._json("keygen", "-o", site.folder / "site.key")["public_key"]
        self._apply(USED[1])
        begin_unpinned(self.bucket, self.runner.file)
        self.runner.start()
        for site in self.sites.values():
            self._join(site)
        wait_for("the pointer", lambda: self.bucket.stat(POINTER), PATIENCE)
        for name, site in self.sites.items():
            self.runner.invite(name, site.file, 900)

    def _lose_site(self):
        """West is killed after the others have masked their updates against its keys."""
        west = self.sites["west"]
        west.wait_until_training(2)
        for name in USED[2]:
            self.sites[name].release(2)
        for name in USED[2]:
            key = f"sites/2/updates/{name}.safetensors"
            self.sites[name].wait_for("its update", lambda key=key: self.bucket.stat(key))
        west.kill()

        now = self._json("report", self.runner.file)["rounds"][-1]
        assert (now["round"], now["state"]) == (2, "Open")
        assert (now["secure"]["phase"], now["secure"]["awaited"]) == ("Update", ["west"])
        plan = self._json("plan", self.runner.file)
        assert (plan["reason"], plan["updates"]["absent"]) == ("Planned", ["west"])
        assert plan["secure"] == {"fingerprint": self.fingerprints[0], "threshold": 3, "streams": 6}
        assert self._json("roster", "--urls", west.file)["fingerprint"] == self.fingerprints[0]
        model = west.folder / "work/model.safetensors"
        status, _, err = self.command("upload", str(model), "--urls", str(west.file), "--uniform")
        assert (status, "secure aggregation" in err) == (2, True), err
        assert self.bucket.stat("sites/2/updates/west.safetensors") is None
        self._pin_model()
        self._apply(USED[3])

    def _pin_model(self):
        """Add the digest that a site is shown to the spec, for the next ``_apply``."""
        shown = self._json("roster", "--urls", self.sites["east"].file)
        assert shown["version"] == 1
        settings = CHANGES["secureAggregation"] | {"modelDigest": shown["model"]["digest"]}
        self.runner.changes = CHANGES | {"secureAggregation": settings}

    def _pin_new_roster(self):
        old, new = self.fingerprints
        assert old != new
        remaining = [self.sites[name] for name in USED[3]]
        for site in remaining:
            assert site.process.wait(PATIENCE) == 2
            assert "west was removed" in site.log
            assert "modelDigest" in site.log
            assert new in site.log
        assert not list(self.bucket.list("sites/3/updates/"))
        for site in remaining:
            site.release(3)
            self._join(site)
        self.runner.wait_until_finished()
        assert [site.process.wait(PATIENCE) for site in remaining] == [0, 0, 0]

    def _check_models(self):
        """Weights follow the server optimizer. Statistics and counters are plain means."""
        velocity = moved = total = 0.0
        for count, (number, names) in enumerate(self.used.items(), 1):
            mean = np.average([STEPS[n] for n in names], weights=[WEIGHTS[n] for n in names])
            velocity = MOMENTUM * velocity + mean
            moved, total = moved + velocity, total + mean
            model = safetensors.numpy.load(self.bucket.get(MODEL.format(round=number)))
            assert model.pop("bn.num_batches_tracked") == BATCHES * count
            for name, found in model.items():
                expected = START[name] + (total if "running" in name else moved)
                np.testing.assert_allclose(found, expected, atol=1e-5, err_msg=f"{number} {name}")
            assert self._json("verify", self.runner.file, "--round", number)["succeeded"]
        final = self.bucket.get(MODEL.format(round=max(USED)))
        assert [self.sites[name].model == final for name in USED[3]] == [True] * 3

    def _check_reports(self):
        page, (old, new) = self.folder / "report.html", self.fingerprints
        rounds = self._json("report", self.runner.file, "--html", page)["rounds"]
        assert [one["secure"]["fingerprint"] for one in rounds] == [old, old, new]
        assert [one["secure"]["absent"] for one in rounds] == [{}, {"Update": ["west"]}, {}]
        # Only north has opted in.
        assert [one["metrics"] for one in rounds] == [{"loss": STEPS["north"]}] * 3
        file = str(self.runner.file)
        texts = [self.command(name, file)[1] for name in ("report", "watch")]
        for text in (*texts, page.read_text()):
            assert "absent in phase Update" in text
        _, text, _ = self.command("report", file, "--round", "2")
        phases = [line.split()[1:] for line in text.splitlines() if line.startswith("phase ")]
        assert [one[0] for one in phases] == ["Keys", "Shares", "Update", "Confirm", "Reveal"]
        assert ["west" in one[-1] for one in phases] == [False, False, True, False, False]

    def _check_logs(self):
        keys = [
            (site.folder / "site.key").read_text().split("\n")[1] for site in self.sites.values()
        ]
        for text in (self.runner.output(), *(site.log for site in self.sites.values())):
            assert not [one for one in ("X-Amz-Signature", "Traceback", *keys) if one in text]

    def _apply(self, names, **updates):
        members = [{"name": n, "publicKey": self.keys[n], "weight": WEIGHTS[n]} for n in names]
        self.runner.apply(members, max(USED), **updates)
        self.fingerprints.append(self._json("roster", self.runner.file)["fingerprint"])

    def _join(self, site):
        shares = ["--share-metrics"] * (site.name == "north")
        site.start("--identity", "site.key", "--roster", self.fingerprints[-1], *shares)

    def _json(self, *arguments):
        status, out, err = self.command(*map(str, arguments), "--json")
        assert status == 0, err
        return json.loads(out)

    def _print_logs(self):
        """pytest shows this if the test fails."""
        print(f"--- runner\n{self.runner.output()}")
        for site in self.sites.values():
            print(f"--- {site.name}\n{site.log}")
