"""The script that supervises the embedded store."""

import subprocess
import sys

from gradsharding._shared.store.embedded import supervisor

WITHOUT_PIDFD = f"""
import os, runpy, sys
os.__dict__.pop("pidfd_open", None)
main = runpy.run_path({supervisor.__file__!r})["main"]
sys.exit(main("", [sys.executable, "-c", "raise SystemExit(7)"]))
"""


def test_notices_server_exit_without_pidfd():
    with subprocess.Popen([sys.executable, "-c", WITHOUT_PIDFD], stdin=subprocess.PIPE) as process:
        assert process.wait(60) == 7
