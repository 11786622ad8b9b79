"""The operator's check of the store writes objects, so it runs rarely."""

import asyncio

from support.access_world import series
from support.round_kit import Clock

from gradsharding._shared.store.checks.shielding import Shielding
from gradsharding.errors import StoreUnreachable
from gradsharding.kube.invitations.shielding import RETRY_SECONDS, ShieldingCheck

FAILED = Shielding("no policy")
PASSED = Shielding()


def test_check_is_repeated_only_until_it_passes_and_for_new_keys():
    results = [FAILED, StoreUnreachable("down"), PASSED, FAILED]
    clock = Clock()

    def examine(*_place):
        result = results.pop(0)
        if isinstance(result, Exception):
            raise result
        return result

    check = ShieldingCheck(examine, clock, lambda _spec: None)

    def after(seconds, rotations=1):
        clock.now += seconds
        asyncio.run(check.run_if_due(series(), "bucket", rotations))
        return check.result, len(results)

    assert after(0) == (FAILED, 3)
    assert after(RETRY_SECONDS - 1) == (FAILED, 3)
    assert after(1) == (FAILED, 2)
    assert after(RETRY_SECONDS) == (PASSED, 1)
    assert after(100 * RETRY_SECONDS) == (PASSED, 1)
    assert after(0, rotations=2) == (FAILED, 0)
