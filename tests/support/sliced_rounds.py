"""Helpers for rounds of a few kilobytes, which ``Tuning.slices`` slices as if they were large."""

from dataclasses import replace

from support.inline_platform import InlinePlatform

from gradsharding.api.platforms import LAMBDA

ON_LAMBDA = {"platform": "Lambda", "lambda": {"functionName": "gradsharding-test"}}
BILLED = replace(LAMBDA.capabilities, startup_seconds=5.0)


def is_slice(task):
    return "/slices/" in task.record_url


def is_join(task):
    return any("/slices/" in stored.url for stored in task.sources[0].objects)


class BilledPlatform(InlinePlatform):
    capabilities = BILLED
