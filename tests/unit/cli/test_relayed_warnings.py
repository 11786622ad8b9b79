"""The warnings that ``simulate`` takes from a site's log to the screen."""

import sys

from support.e2e.waiting import wait_for

from gradsharding._tools.trials.processes import Launch, LoggedProcess

SCRIPT = """
import warnings
from gradsharding.errors import ModelWarning
print("warning: of a command", flush=True)
warnings.warn("of another library")
warnings.warn(ModelWarning("TensorsLeftOut", "of a script"))
"""


def test_model_warnings_of_a_script_are_relayed(tmp_path):
    process = LoggedProcess(Launch([sys.executable, "-c", SCRIPT], {}, tmp_path / "site.log"))
    wait_for("the end of the script", lambda: process.status is not None, 60)
    assert process.log.new_warnings() == ["of a command", "of a script"]
