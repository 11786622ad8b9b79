"""Run an app on three nodes with Flower's own strategy, in one process and with none of our code.

The arguments are the app's folder, and a JSON object that overrides its run config.
"""

import copy
import json
import runpy
import sys
import tomllib
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace

from flwr.app import Context, RecordDict


class Grid:
    run = SimpleNamespace(run_id=1)

    def __init__(self, client, run_config):
        self._client = client
        self._contexts = {
            10 + index: Context(1, 10 + index, {"partition-id": index}, RecordDict(), run_config)
            for index in range(3)
        }

    def get_node_ids(self):
        return list(self._contexts)

    def send_and_receive(self, messages, timeout=None):
        return [
            self._client(copy.deepcopy(message), self._contexts[message.metadata.dst_node_id])
            for message in messages
        ]

    def push_messages(self, messages):
        """Flower's newer strategies push and pull instead."""
        for index, message in enumerate(messages):
            vars(message.metadata)["_message_id"] = str(index)
        self._replies = self.send_and_receive(messages)
        return [message.metadata.message_id for message in messages]

    def pull_messages(self, message_ids):
        return self._replies


folder = Path(sys.argv[1])
project = tomllib.loads((folder / "pyproject.toml").read_text())
run_config = project["tool"]["flwr"]["app"]["config"] | json.loads(sys.argv[2])
app = runpy.run_path(str(folder / f"{folder.name}_app.py"))
with suppress(ModuleNotFoundError):  # The oldest supported Flower has none.
    from flwr.supercore.task_identity import TaskIdentity

    TaskIdentity.run_id = TaskIdentity.task_id = TaskIdentity.node_id = 1
app["server"](Grid(app["client"], run_config), Context(1, 1, {}, RecordDict(), run_config))
