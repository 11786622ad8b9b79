"""A site that the chart gradsharding-site runs in the test cluster, with the operator's image.

The cluster has no provisioner, so each volume is a local folder. Its node must be this machine.
"""

import base64
import json
import os
import uuid

from support.chart import ROOT, flags, helm, merged
from support.cluster import kubectl
from support.e2e.waiting import wait_for
from support.member_scenario import PATIENCE, STEPS

CHART = ROOT / "helm/gradsharding-site"

# It waits at a gate, and then adds its step to the model. It avoids NumPy's slow import.
_TRAINER = """
import array, getpass, os, pathlib, struct, sys, time
number = os.environ["GRADSHARDING_ROUND"]
for folder in ("~", "/tmp", "/dev/shm"):  # what PyTorch needs
    pathlib.Path(folder, "probe").expanduser().write_text(getpass.getuser())
with open("/state/trained", "a") as trained:
    print(number, file=trained)
while not os.path.exists(f"/data/gate-{number}"):
    time.sleep(0.1)
body = pathlib.Path(os.environ["GRADSHARDING_MODEL"]).read_bytes()
start = 8 + struct.unpack_from("<Q", body)[0]
new = array.array("f", (value + float(sys.argv[1]) for value in array.array("f", body[start:])))
pathlib.Path(os.environ["GRADSHARDING_UPDATE"]).write_bytes(body[:start] + new.tobytes())
"""


class ChartSite:
    """The release of one member, and its volumes.

    Attributes:
        state: The folder that the pod mounts at /state.
        member: The site's entry in ``spec.members``.
    """

    def __init__(self, namespace, name, folder):
        self.name = name
        self.state = folder / f"{name}-state"
        self.member = {"name": name, "secretName": f"{name}-invitation"}
        self._namespace = namespace
        self._data = folder / f"{name}-data"
        self._volumes = []

    def install(self, chart=CHART, **values):
        self._create_volume(self.state)
        self._create_volume(self._data)
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        self._apply("PersistentVolumeClaim", self._data.name, spec=claim)
        (self._data / "train.py").write_text(_TRAINER)
        repository, _, tag = os.environ["E2E_OPERATOR_IMAGE"].rpartition(":")
        trainer = f"python3 -S /data/train.py {STEPS[self.name]}"
        defaults = {
            "image": {"repository": repository, "tag": tag, "pullPolicy": "Never"},
            "join": {"exec": trainer, "args": ["--num-examples=10"]},
            "invitation": {"create": True},
            "data": {"existingClaim": self._data.name},
            "podSecurityContext": {"runAsUser": 1_000_660_000},
            "backoffLimit": 0,  # so the Job fails if anything counts as a crash
        }
        self._helm("install", chart, *flags(merged(defaults, values)))

    def upgrade(self, **values):
        self._helm("upgrade", CHART, "--reuse-values", *flags(values))

    def uninstall(self):
        self._helm("uninstall")

    def delete_volumes(self):
        for volume in self._volumes:
            kubectl("delete", "pv", volume, "--wait=false")

    def release(self, *numbers):
        """Let the trainer finish these rounds."""
        for number in numbers:
            (self._data / f"gate-{number}").touch()

    def trained(self):
        """Return the round of each start of the trainer."""
        file = self.state / "trained"
        return [int(line) for line in file.read_text().split()] if file.exists() else []

    def invitation(self):
        """Return the invitation in the Secret, or None."""
        secret = self._get("api/v1", f"secrets/{self.member['secretName']}")
        encoded = secret.get("data", {}).get("invitation.json")
        return encoded and json.loads(base64.b64decode(encoded))

    def sync_secret(self):
        """Spare the test the kubelet's delay. It updates the volumes of a pod that has changed."""
        self.wait_for("its invitation", self.invitation)
        self._namespace.kubectl("annotate", "pods", "-l", self._selector, f"{uuid.uuid4()}=sync")

    def delete_pod(self):
        self._namespace.kubectl("delete", "pods", "-l", self._selector)

    def suspend(self, is_suspended):
        patch = json.dumps({"spec": {"suspend": is_suspended}})
        self._namespace.kubectl("patch", "job", self.job()["metadata"]["name"], "-p", patch)

    def job(self):
        (job,) = self._get("apis/batch/v1", f"jobs?labelSelector={self._selector}")["items"]
        return job

    def pods(self):
        return self._get("api/v1", f"pods?labelSelector={self._selector}")["items"]

    def log(self):
        options = ("-l", self._selector, "--tail=-1")
        return self._namespace.kubectl("logs", *options, check=False).stdout

    def wait_for(self, what, probe):
        def check():
            assert self._outcome() != "Failed", f"the Job of {self.name} failed before {what}"
            return probe()

        return wait_for(f"{self.name}: {what}", check, PATIENCE, every=0.5)

    def wait_until_trained(self, *numbers):
        self.wait_for(f"the rounds {numbers}", lambda: self.trained() == list(numbers))

    def wait_until_complete(self):
        self.wait_for("its completion", lambda: self._outcome() == "Complete")

    def failure(self, reason="PodFailurePolicy"):
        """Wait until the Job has failed for this reason. Returns the pod's exit code and message."""
        assert wait_for(f"the end of {self.name}", self._outcome, PATIENCE, every=0.5) == "Failed"
        assert self.job()["status"]["conditions"][-1]["reason"] == reason
        (pod,) = self.pods()
        ended = pod["status"]["containerStatuses"][0]["state"]["terminated"]
        return ended["exitCode"], ended.get("message")

    @property
    def _selector(self):
        return f"app.kubernetes.io/instance={self.name}"

    def _outcome(self):
        kinds = [condition["type"] for condition in self.job()["status"].get("conditions", [])]
        return next((kind for kind in kinds if kind in ("Complete", "Failed")), None)

    def _get(self, group, path):
        return self._namespace.api.get(f"{group}/namespaces/{self._namespace.name}/{path}")

    def _helm(self, action, *arguments):
        helm(action, self.name, *arguments, "--namespace", self._namespace.name)

    def _apply(self, kind, name, spec):
        head = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name}}
        self._namespace.apply(head | {"spec": spec})

    def _create_volume(self, folder):
        """Reserve a volume for the claim that has the folder's name."""
        folder.mkdir()
        any_node = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "Exists"}]}
        spec = {
            "capacity": {"storage": "10Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(folder)},  # unlike hostPath, it honors fsGroup
            "nodeAffinity": {"required": {"nodeSelectorTerms": [any_node]}},
            "claimRef": {"namespace": self._namespace.name, "name": folder.name},
        }
        name = f"{self._namespace.name}-{folder.name}"
        self._apply("PersistentVolume", name, spec)
        self._volumes.append(name)
