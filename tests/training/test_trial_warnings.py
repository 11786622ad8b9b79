"""The warnings of ``Site`` and ``federate`` reach ``simulate``, whatever a script does to its log."""

import os
import sys

from support.e2e.waiting import wait_for

from gradsharding._tools.trials.processes import Launch, LoggedProcess

SCRIPT = """
import logging, sys
from gradsharding._site.in_process.messages import report, tell

report("progress")
sys.stderr.write("\\r 50%|#####     |")
tell("after a progress bar")
tell("warning: with a label")
logging.getLogger("gradsharding.client").warning("of the %s", "client")
logging.basicConfig(level=logging.ERROR)
tell("despite the level")
"""


def test_warnings_are_relayed_and_progress_is_only_logged(tmp_path):
    environment = {**os.environ, "GRADSHARDING_TRIAL": str(tmp_path)}
    log = tmp_path / "site.log"
    process = LoggedProcess(Launch([sys.executable, "-c", SCRIPT], environment, log))
    try:
        wait_for("the end of the script", lambda: process.status is not None, 120)
    finally:
        process.reap()
    expected = ["after a progress bar", "with a label", "of the client", "despite the level"]
    assert process.log.new_warnings() == expected
    assert "gradsharding: progress" in log.read_text()
