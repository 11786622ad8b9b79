"""Wake a function that the last release has deployed."""

import json
import subprocess
import sys

from support.earlier_release import export

from gradsharding_reducer.custom.check_documents import wake_request

INVOKE = """
import json, sys
sys.path.insert(0, f"{sys.argv[1]}/reducer_image")
from gradsharding_reducer.entrypoints import aws_lambda
assert aws_lambda.__file__.startswith(sys.argv[1])
print(json.dumps(aws_lambda.handler(json.load(sys.stdin), None)))
"""


def test_wake_raises_no_error_that_would_fire_an_alarm(tmp_path):
    command = [sys.executable, "-c", INVOKE, export(tmp_path, "reducer_image")]
    ended = subprocess.run(command, input=wake_request(0.25), capture_output=True, check=False)
    assert (ended.returncode, ended.stderr) == (0, b"")
    assert json.loads(ended.stdout)["is_available"] is False
