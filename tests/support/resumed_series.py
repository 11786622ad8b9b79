"""Run a series again after its spec has changed."""

import asyncio
import json

from support.inline_platform import InlinePlatform
from support.round_kit import SMALL, SOON, keys_under
from support.series_kit import series

from gradsharding._coordinator.series.session import SeriesSession
from gradsharding._shared.documents.keys import SERIES_SUFFIX
from gradsharding._tools.running.rounds import run_on_platform
from gradsharding._tools.running.series_loop import SeriesRun
from gradsharding.api.series import parse_series

STRICT = {"aggregation": {"method": "FedAdam", "invalidUpdatePolicy": "Fail"}}
FROM_SECOND = {"firstRound": 3, "initialModel": {"key": "digits/2/model.safetensors"}}


def run(bucket, name="digits", **changes):
    async def one(spec, _unusable, on_step):
        def watch(step, _calls):
            on_step(step)

        platform = InlinePlatform(bucket.origin)
        return await run_on_platform(
            spec, bucket, bucket, platform, True, watch, tuning=SMALL, timing=SOON
        )

    spec = parse_series(series(**changes) | {"metadata": {"name": name}})
    return asyncio.run(
        SeriesRun(SeriesSession(spec, bucket, bucket, bucket), one, lambda _message: None).run()
    )


def manifest(bucket, number):
    return json.loads(bucket.get(f"digits/{number}/model.safetensors.manifest.json"))


def keep_records(bucket, has_records):
    """Without records, the store looks as an earlier release left it."""
    if not has_records:
        bucket.delete([key for key in keys_under(bucket, "digits/") if key.endswith(SERIES_SUFFIX)])
