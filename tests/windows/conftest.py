"""A series with a site under Wine. Only ``make windows`` collects these tests."""

import os

if "WINDOWS_PYTHON" not in os.environ:
    collect_ignore_glob = ["*.py"]
