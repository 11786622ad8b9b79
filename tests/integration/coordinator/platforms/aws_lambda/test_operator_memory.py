"""The operator's memory while wide rounds fill the usual quota of an account."""

import json
import subprocess
import sys
import threading

from support.lambda_platform import CONFIGURATION, fake  # noqa: F401

from gradsharding._shared.open_files import raise_open_file_limit

ROUNDS, SHARDS = 8, 128
ORIGIN = "https://s3.us-east-1.amazonaws.com"
"""URLs are only signed for it."""

OTHER_MIB = 110
"""What a real operator needs beyond this script. With uncompressed tasks, it took 574 MiB for 470."""

OPERATOR = f"""
import asyncio, base64, os, random, sys
from dataclasses import replace

import gradsharding.kube.main
from gradsharding._coordinator.execution.dispatcher import Dispatcher
from gradsharding._coordinator.execution.retries import Limits
from gradsharding._coordinator.execution.task_builder import TaskBuilder
from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.planner import plan_before_updates
from gradsharding._coordinator.platforms.aws_lambda.clients import SharedClients
from gradsharding._coordinator.platforms.aws_lambda.platform import LambdaPlatform
from gradsharding._coordinator.platforms.base import FunctionSpec
from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding.api.spec import parse_round

token = base64.b64encode(random.randbytes(900)).decode()
bucket = S3Bucket.connect("{ORIGIN}", "federation", "us-east-1", static("a", "b", token), None)
function = {{"platform": "Lambda", "lambda": {{"functionName": "f"}}, "maxConcurrency": {SHARDS}}}
spec = parse_round({{
    "apiVersion": "gradsharding.dev/v1alpha1", "kind": "AggregationRound", "metadata": {{"name": "a"}},
    "spec": {{
        "updates": {{"bucket": "federation", "prefix": "updates/", "minCount": 130}},
        "output": {{"bucket": "federation", "key": "model.safetensors"}},
        "function": function,
    }},
}})
layout = TensorLayout.of([("weight", "F32", (5 << 28,))])
needs = FunctionSpec(256, 900, {SHARDS}, {SHARDS}, ("{ORIGIN}",))


async def main():
    clients = SharedClients()
    for number in range({ROUNDS}):
        plan = replace(plan_before_updates(spec, layout, None, 130), upload="upload")
        build = TaskBuilder(Keys("model", str(number)), bucket, bucket, 900, 0.0)
        platform = LambdaPlatform("f", clients=clients)
        dispatcher = Dispatcher(platform, lambda _: needs, build, Limits(256, 900, 1, {SHARDS}))
        missing = {{shard: plan.shard_parts(shard) for shard in range({SHARDS})}}
        dispatcher.want(plan, "digest", missing, plan.sizing, ends=0)
    await asyncio.to_thread(sys.stdin.read)
    # ru_maxrss would include the memory of pytest, from before the exec.
    print(int(open("/proc/self/status").read().split("VmHWM:")[1].split()[0]) >> 10, flush=True)
    os._exit(0)


asyncio.run(main())
"""


def test_eight_rounds_of_130_updates_with_a_session_token_fit_the_operator(fake):  # noqa: F811
    raise_open_file_limit()
    environment = {"Variables": {"GRADSHARDING_ALLOWED_ORIGINS": ORIGIN}}
    fake.configuration = (
        200,
        json.dumps(CONFIGURATION | {"Environment": environment}).encode(),
        {},
    )
    fake.server.socket.listen(ROUNDS * SHARDS)
    running = threading.Semaphore(0)
    measured = threading.Event()

    def hold(_request):
        running.release()
        measured.wait()

    fake.response = hold
    command = [sys.executable, "-c", OPERATOR]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as operator:
        try:
            assert all(running.acquire(timeout=60) for _ in range(ROUNDS * SHARDS))
            peak_mib = int(operator.communicate()[0])
        finally:
            measured.set()
    assert peak_mib + OTHER_MIB <= 400
