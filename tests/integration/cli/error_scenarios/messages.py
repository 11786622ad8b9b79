"""Store the scenarios' expected messages."""

import fcntl
import json
from pathlib import Path

from integration.cli.error_scenarios.clients import JOIN, TRANSFERS
from integration.cli.error_scenarios.inputs import CREDENTIALS, MANIFESTS
from integration.cli.error_scenarios.rounds import ROUNDS
from integration.cli.error_scenarios.stores import STORES

MESSAGES = Path(__file__).with_name("messages.json")
UPDATE = "make generate"
SCENARIOS = [*MANIFESTS, *CREDENTIALS, *STORES, *ROUNDS, *TRANSFERS, *JOIN]


def read():
    """Return the expected messages."""
    with MESSAGES.open(encoding="utf-8") as file:
        fcntl.flock(file, fcntl.LOCK_SH)
        return json.load(file)


def update(messages):
    """Replace these messages and keep the others, so that partial and parallel runs work."""
    with MESSAGES.open("r+", encoding="utf-8") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        known = json.load(file) | messages
        kept = {one.name: known[one.name] for one in SCENARIOS if one.name in known}
        file.seek(0)
        file.truncate()
        file.write(json.dumps(kept, indent=2, ensure_ascii=False, sort_keys=True) + "\n")
