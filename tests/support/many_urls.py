"""Invoke the first functions of a round of 4,000 updates, and print this process's peak memory.

The argument is the round's ``spec.function`` as JSON. This is a program, because peak memory is a
property of a process, and the stand-in for Lambda must not count.
"""

import asyncio
import json
import sys
from dataclasses import replace

from support.lambda_platform import ORIGIN
from support.round_kit import spec
from support.thousand_sites import TOKEN, peak_mib

from gradsharding._coordinator.execution.driver import make_dispatcher
from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.planner import plan_before_updates
from gradsharding._coordinator.platforms.aws_lambda.platform import LambdaPlatform
from gradsharding._coordinator.rounds.options import RoundOptions
from gradsharding._coordinator.rounds.reconcile import Round
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket

UPDATES = 4000
RESNET_ELEMENTS = 11_181_642


async def invoke_all(function):
    wanted = spec(function=function)
    # Signing sends no request.
    bucket = S3Bucket.connect(ORIGIN, "federation", "us-east-1", static("any", "keys", TOKEN))
    layout = TensorLayout.of([("weight", "F32", (RESNET_ELEMENTS,))])
    plan = replace(plan_before_updates(wanted, layout, None, UPDATES), upload="upload")
    round_ = Round(wanted, "uid", bucket, bucket, RoundOptions(started=0.0))
    dispatcher = make_dispatcher(round_, LambdaPlatform("gradsharding-test"))
    missing = {shard: plan.shard_parts(shard) for shard in range(len(plan.shards))}
    dispatcher.want(plan, "digest", missing, plan.sizing, ends=0)
    print(dispatcher.function(plan).at_once, flush=True)
    await asyncio.to_thread(sys.stdin.readline)  # until all of them are running
    print(peak_mib(), flush=True)
    await dispatcher.stop()


if __name__ == "__main__":
    asyncio.run(invoke_all(json.loads(sys.argv[1])))
