"""Run a round on a Kubernetes cluster, and sample its progress."""

from __future__ import annotations

import sys
import time
from typing import Any

from kubernetes import client

from gradsharding.kube.runtime.api import GROUP, VERSION

PLURAL = "aggregationrounds"
FUNCTIONS = "app.kubernetes.io/component=reducer"
POLL_SECONDS = 0.1
TIMEOUT_SECONDS = 600.0
"""The limit for one round."""


class RoundWatcher:
    """Create a round and poll its status and pods."""

    def __init__(self, namespace: str, document: dict[str, Any]) -> None:
        self._namespace, self._document = namespace, document
        self._rounds, self._pods = client.CustomObjectsApi(), client.CoreV1Api()

    def run(self) -> list[dict[str, Any]]:
        """Return the samples from creation to success. Exits if the round fails."""
        started, seen = time.monotonic(), []
        self._rounds.create_namespaced_custom_object(
            GROUP, VERSION, self._namespace, PLURAL, self._document
        )
        name = self._document["metadata"]["name"]
        while time.monotonic() - started < TIMEOUT_SECONDS:
            found = self._rounds.get_namespaced_custom_object(
                GROUP, VERSION, self._namespace, PLURAL, name
            )
            status = found.get("status", {})
            state = next(
                (one for one in status.get("conditions", []) if one["type"] == "Succeeded"), {}
            )
            there, ready = self.pods()
            seen.append(
                {
                    "seconds": round(time.monotonic() - started, 2),
                    "phase": state.get("reason", "Applied"),
                    "pods": there,
                    "ready": ready,
                    "shards": status.get("shards", {}).get("succeeded", 0),
                }
            )
            if state.get("status") == "False":
                sys.exit(f"the round failed: {state['reason']}: {state['message']}")
            if state.get("status") == "True":
                return seen
            time.sleep(POLL_SECONDS)
        sys.exit(
            f"the round did not finish within {TIMEOUT_SECONDS:.0f} s: kubectl describe agground {name}"
        )

    def pods(self) -> tuple[int, int]:
        """Return the number of reducer pods, and how many of them are ready."""
        found = self._pods.list_namespaced_pod(self._namespace, label_selector=FUNCTIONS).items
        ready = [
            pod
            for pod in found
            if any(c.type == "Ready" and c.status == "True" for c in pod.status.conditions or [])
        ]
        return len(found), len(ready)
