"""A series in the test cluster, and its clients."""

import json

import safetensors.numpy
from support.e2e.federation import tensors
from support.e2e.waiting import wait_for
from support.round_kit import mean

from gradsharding.api.pointer import Pointer, SeriesState
from gradsharding.formats.metadata.metrics import METRICS, encoded

CLIENTS = 3
POINTER = "training/latest.json"


class Series:
    """A FedAvg series whose clients follow the pointer; ``changes`` as in Federation.manifest."""

    def __init__(self, namespace, federation, name, changes=None, **spec):
        self.namespace, self.federation, self.name = namespace, federation, name
        template = federation.manifest(
            "template",
            "training/{round}/model.safetensors",
            updates_prefix="training/{round}/updates/",
            **{"updates_minCount": CLIENTS, "updates_maxCount": CLIENTS, **(changes or {})},
        )["spec"]
        self.manifest = {
            "apiVersion": "gradsharding.dev/v1alpha1",
            "kind": "AggregationSeries",
            "metadata": {"name": name},
            "spec": {
                "template": template,
                "pointer": {"bucket": federation.name, "key": POINTER},
                **spec,
            },
        }
        namespace.apply(self.manifest)

    def pointer(self):
        body = self.federation.bucket.get(POINTER)
        return None if body is None else Pointer.from_json(body, POINTER)

    def until(self, number, state=SeriesState.COLLECTING, seconds=120):
        def reached():
            found = self.pointer()
            return found if found and (found.round, found.state) == (number, state) else None

        return wait_for(f"round {number}: {state}", reached, seconds)

    def until_begun(self, number, seconds=120):
        """Wait until the pointer reaches this round or a later one."""

        def begun():
            found = self.pointer()
            return found is not None and found.round >= number

        wait_for(f"round {number} begins", begun, seconds)

    def until_planned(self, number, seconds=120):
        """Wait until this round has a plan or a manifest."""
        output = f"training/{number}/model.safetensors"
        bucket = self.federation.bucket

        def planned():
            done = bucket.stat(f"{output}.manifest.json") is not None
            return done or any(
                info.key.endswith("/plan.json") for info in bucket.list(f"{output}.round/")
            )

        wait_for(f"round {number} is planned", planned, seconds)

    def send(self, pointer, metrics=None, clients=CLIENTS):
        """Upload the clients' updates for a round and return their expected mean."""
        rows = []
        for client in range(clients):
            values = tensors(2, 100 * pointer.round + client)
            metadata = {"num_examples": str(10 + client)}
            if metrics:
                metadata[METRICS] = encoded(metrics)
            body = safetensors.numpy.save(values, metadata=metadata)
            self.federation.bucket.put(f"{pointer.prefix}client-{client}.safetensors", body)
            rows.append((values, 10 + client))
        return mean(rows)

    def get(self):
        found = self.namespace.kubectl("get", "aggseries", self.name, "-o", "json").stdout
        return json.loads(found)

    def until_reason(self, reason, seconds=120):
        def reached():
            found = self.get().get("status", {}).get("conditions", [])
            return [c for c in found if c["type"] == "Succeeded" and c["reason"] == reason]

        return wait_for(f"series {self.name}: {reason}", reached, seconds)[0]

    def rounds(self):
        selector = ("-l", f"gradsharding.dev/series={self.name}", "-o", "name")
        found = self.namespace.kubectl("get", "agground", *selector).stdout.split()
        return sorted(name.partition("/")[2] for name in found)
