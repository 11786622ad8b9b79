"""Know which origins stand for the folder of a trial's store, and not for a server.

A process learns that from the trial that runs in it, or from the environment in which the trial
has started it. No URL, invitation, resource or task can therefore name a local file.
"""

import json
import os
from collections.abc import Mapping

VARIABLE = "GRADSHARDING_TRIAL_STORES"

opened: dict[str, str] = {}
"""The folders of the trials that are running in this process, by origin."""


def variables() -> dict[str, str]:
    """Return the environment with which a child process reaches those folders."""
    return {VARIABLE: json.dumps(opened.copy())} if opened else {}


def inherited(environment: Mapping[str, str]) -> dict[str, str]:
    """Return the folders that a parent has passed on, by origin."""
    return dict(json.loads(environment.get(VARIABLE) or "{}"))


def folder_of(origin: str) -> str | None:
    """Return the folder that serves an origin in this process, or None for a real store."""
    return opened.get(origin) or inherited(os.environ).get(origin)
