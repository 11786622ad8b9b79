"""Importing the client loads only the standard library, so that client programs start quickly."""

import json
import subprocess
import sys

PROGRAM = """
import json, sys
before = set(sys.modules)
import gradsharding.client
print(json.dumps(sorted(set(sys.modules) - before)))
"""
OURS = {"gradsharding", "gradsharding_reducer"}
# Python 3.15's traceback imports a module that the list of names lacks.
STANDARD = sys.stdlib_module_names | {"_missing_stdlib_info"}
MAX_MODULES = 138
"""Of ours. Unlike import time, the count depends on neither the machine nor the Python version."""


def test_import_loads_only_the_standard_library():
    result = subprocess.run(
        [sys.executable, "-c", PROGRAM], capture_output=True, check=True, timeout=50
    )
    loaded = json.loads(result.stdout)
    assert {name.partition(".")[0] for name in loaded} <= OURS | STANDARD
    assert sum(name.partition(".")[0] in OURS for name in loaded) < MAX_MODULES, loaded
