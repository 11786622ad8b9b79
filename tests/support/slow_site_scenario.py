"""A compressed series with evaluation in which one site misses a round, for any runner.

Only that round waits for its deadline. The others close when both sites have delivered.
"""

import json
import subprocess
import sys
from contextlib import ExitStack

import numpy as np
import pytest
import safetensors.numpy
from support.e2e.operator_process import CLI
from support.e2e.waiting import wait_for
from support.member_scenario import MODEL, PATIENCE, PATTERN, POINTER, START, STEPS, Site

from gradsharding._shared.documents.evaluation import evaluation_prefix, read_record

CHANGES = {
    "lateUpdates": {"maxStaleness": 2, "exponent": 1},
    # No test waits this long, so a record is frozen only because it is complete.
    "evaluation": {"deadlineSeconds": 900},
    "compression": "Int8",
    "retention": {"rounds": 3},
    "best": {"metric": "score", "mode": "Max"},
}
"""The fields that the runner adds to ``series_spec``."""

MISSED, LATE, LAST = 4, 5, 6
USED = {n: [("north", n, 0, 1.0), ("west", n, 0, 1.0)] for n in range(1, LAST + 1)}
"""Each round's updates as (member, origin, staleness, discount)."""
USED[MISSED] = [("north", MISSED, 0, 1.0)]
USED[LATE] = [("north", LATE, 0, 1.0), ("west", MISSED, 1, 0.5)]
TOLERANCE = 0.06
"""The outstanding residuals of the updates and of the patch are each at most about 6 / 254."""

# The score is the model's mean, which every round raises, plus the site's step.
_EVALUATOR = """
import array, json, os, pathlib, struct, sys
body = pathlib.Path(os.environ["GRADSHARDING_MODEL"]).read_bytes()
values = array.array("f", body[8 + struct.unpack_from("<Q", body)[0] :])
metrics = {"score": sum(values) / len(values) + float(sys.argv[1]), "num_examples": 10}
pathlib.Path(os.environ["GRADSHARDING_METRICS"]).write_text(json.dumps(metrics))
"""


def expected_model(last):
    """Return the model after a round. Discounts do not reduce the divisor."""
    steps = (
        np.mean([STEPS[name] * discount for name, _, _, discount in USED[number]])
        for number in range(1, last + 1)
    )
    return START + sum(steps) * PATTERN


class SlowSiteScenario:
    """Call ``run``. ``bucket`` and ``environment`` have the coordinator's credentials.

    ``deadline`` is the seconds within which a site that is not held back must deliver.
    """

    def __init__(self, runner, bucket, folder, environment, deadline):
        self.runner, self.bucket, self.deadline = runner, bucket, deadline
        self.sites = [Site(name, folder, sys.executable) for name in ("north", "west")]
        self.fast, self.slow = self.sites
        self._environment, self._watch_log = environment, folder / "watch.log"

    def run(self):
        """Play the scenario and check it."""
        self.bucket.put(MODEL.format(round=0), safetensors.numpy.save({"w": START}))
        names = [site.name for site in self.sites]
        self.runner.apply(names, LAST, minCount=1, deadlineSeconds=self.deadline)
        with ExitStack() as stack:
            watch = stack.enter_context(self._start_watch())
            stack.callback(watch.kill)
            stack.callback(self._print_logs)
            for site in self.sites:
                stack.callback(site.kill)
                self._join(site)
            self.runner.start()
            self._play()
            assert watch.wait(PATIENCE) == 0
            self._check_rounds()
            self._check_evaluations()
            self._check_watch()

    def _start_watch(self):
        with self._watch_log.open("w") as log:
            command = [*CLI, "watch", self.runner.file]
            return subprocess.Popen(command, env=self._environment, stdout=log, stderr=log)

    def _join(self, site):
        (site.folder / "evaluate.py").write_text(_EVALUATOR)
        site.start("--evaluate", f"{sys.executable} -S evaluate.py {STEPS[site.name]}")
        self.runner.invite(site.name, site.file, 900)
        site.wait_for("its start", (site.folder / "started").exists)

    def _play(self):
        fast, slow = self.sites
        for number in range(1, LAST + 1):
            fast.release(number)
        for number in range(1, MISSED):
            slow.release(number)
        slow.wait_until_training(MISSED)
        fast.wait_until_training(LATE)
        slow.release(MISSED)
        # The late update is still in the window. If it counted again, this round would not wait.
        slow.wait_until_training(LAST)
        delivered = f"round {LAST}, north: delivered"
        wait_for(delivered, lambda: delivered in self._watch_log.read_text(), PATIENCE)
        slow.release(LAST)
        self.runner.wait_until_finished()
        assert [site.process.wait(PATIENCE) for site in self.sites] == [0, 0]

    def _check_rounds(self):
        fields = ("member", "origin", "staleness", "discount")
        for number, expected in USED.items():
            manifest = json.loads(self.bucket.get(MODEL.format(round=number) + ".manifest.json"))
            used = [tuple(one[field] for field in fields) for one in manifest["participants"]]
            assert (sorted(used), manifest["rejected"]) == (expected, []), number
        assert not (self.slow.folder / f"training-{LATE}").exists()
        kept = [n for n in range(LAST + 1) if self.bucket.stat(MODEL.format(round=n))]
        assert kept == [0, MISSED, LATE, LAST]
        with_updates = [n for n in sorted(USED) if list(self.bucket.list(f"sites/{n}/updates/"))]
        assert with_updates == [2, 3, MISSED, LATE, LAST]  # all that a kept round could have used
        assert self.bucket.stat(f"sites/{MISSED}/updates/west.safetensors").size < START.nbytes / 3
        for number in (LATE, LAST):
            body = self.bucket.get(MODEL.format(round=number))
            error = safetensors.numpy.load(body)["w"] - expected_model(number)
            assert np.abs(error).max() < TOLERANCE, number
            done = subprocess.run(
                [*CLI, "verify", self.runner.file, "--round", str(number)],
                env=self._environment, capture_output=True, text=True, timeout=PATIENCE,
            )  # fmt: skip
            assert done.returncode == 0, done.stdout + done.stderr
        assert self.fast.model == self.slow.model == self.bucket.get(MODEL.format(round=LAST))
        for text in (self.runner.output(), *(site.log for site in self.sites)):
            assert not [one for one in ("X-Amz-Signature", "Traceback") if one in text]
            assert [line for line in text.splitlines() if "warning:" in line] == []

    def _check_evaluations(self):
        for number in range(LAST + 1):
            record = read_record(self.bucket, POINTER, number)
            assert record.frozen is not None, number
            # The slow site was training while this one was the latest model.
            names = ["north"] if number == MISSED else ["north", "west"]
            scores = {name: expected_model(number).mean() + STEPS[name] for name in names}
            assert record.summary("score").values == pytest.approx(scores, abs=TOLERANCE), number
        assert not list(self.bucket.list(evaluation_prefix(POINTER, 1)))
        pointer = json.loads(self.bucket.get(POINTER))
        assert (pointer["version"], pointer["state"]) == (3, "Finished")
        assert pointer["best"]["key"] == MODEL.format(round=LAST)

    def _check_watch(self):
        lines = [line.partition(" ")[2] for line in self._watch_log.read_text().splitlines()]
        latest = dict(line.split(": ", 1) for line in lines)
        assert "1 of 2 members" in latest[f"round {MISSED}"]
        assert "west with staleness 1" in latest[f"round {LATE}"]
        assert "staleness" not in latest[f"round {LAST}"]
        assert sum(subject.startswith("evaluation of") for subject in latest) == LAST + 1
        assert latest["best model"].endswith(MODEL.format(round=LAST))
        assert lines[-1].endswith(": finished")

    def _print_logs(self):
        """pytest shows this if the test fails."""
        print(f"--- runner\n{self.runner.output()}\n--- watch\n{self._watch_log.read_text()}")
        for site in self.sites:
            print(f"--- {site.name}\n{site.log}")
