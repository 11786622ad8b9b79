"""The operator holds every namespace's credentials, so it must be unable to run a user's file."""

import subprocess
import sys

SCRIPT = """
import importlib, pkgutil, sys
from gradsharding import kube

for module in pkgutil.walk_packages(kube.__path__, "gradsharding.kube."):
    importlib.import_module(module.name)
print(*sys.modules)
"""


def test_operator_imports_nothing_that_loads_a_custom_method():
    modules = subprocess.check_output([sys.executable, "-c", SCRIPT], text=True).split()
    assert "gradsharding.kube.series.reconciler" in modules
    assert "gradsharding_reducer.custom.loading" not in modules
