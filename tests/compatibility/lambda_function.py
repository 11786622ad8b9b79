"""A Lambda function on loopback, which runs each invocation in a process of a given interpreter."""

import base64
import json
import subprocess
import time
from contextlib import contextmanager

from support.lambda_platform import CONFIGURATION, FakeLambda

NAME = "frozen"
INVOKE = """
import json, sys, types
from gradsharding_reducer.entrypoints.aws_lambda import handler
context = types.SimpleNamespace(get_remaining_time_in_millis=lambda: 900_000)
print(json.dumps(handler(json.load(sys.stdin), context)))
"""


def on_lambda(memory_mib, **more):
    """Return the ``function`` section of a resource."""
    return {"platform": "Lambda", "lambda": {"functionName": NAME}, "memoryMiB": memory_mib, **more}


@contextmanager
def deployed(python, store):
    """Serve a function that may reach ``store``. Its ``bodies`` are the events so far."""
    variables = {"GRADSHARDING_ALLOWED_ORIGINS": store.endpoint}
    configuration = CONFIGURATION | {"Environment": {"Variables": variables}}

    def invoke(request):
        started = time.monotonic()
        result = subprocess.check_output([python, "-c", INVOKE], input=request.body, env=variables)
        billed_ms = int(1000 * (time.monotonic() - started))
        report = f"REPORT RequestId: frozen\tBilled Duration: {billed_ms} ms"
        request.send(200, result, {"X-Amz-Log-Result": base64.b64encode(report.encode()).decode()})

    function = FakeLambda()
    function.configuration = (200, json.dumps(configuration).encode(), {})
    function.response = invoke
    try:
        yield function
    finally:
        function.server.shutdown()
        function.server.server_close()
