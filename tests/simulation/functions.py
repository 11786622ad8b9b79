"""A platform for the product's dispatcher. It runs the real reducer, which meets the outages."""

import asyncio
from functools import partial

from simulation.ledger import model_key
from simulation.outages import FUNCTIONS, RESPONSES, Fault
from simulation.rounds import REDUCER_SECONDS
from support.inline_platform import InlinePlatform
from support.scripted_server import Reply
from support.sliced_rounds import BILLED

from gradsharding._coordinator.platforms.base import FunctionFailed, StoreFailed
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.invocation.cancellation import Cancellation
from gradsharding_reducer.invocation.failures import ReducerFailure, StoreFailure
from gradsharding_reducer.network.s3_client import RetryPolicy
from gradsharding_reducer.reduce import reduce
from gradsharding_reducer.task import Outcome

PATIENCE = {Fault.DOWN: 13.0, Fault.HANG: 90.0}
"""About as long as a reducer repeats a request. Its threads are real, so it must not wait itself."""

NO_PAUSES = RetryPolicy(tries=2, longest_delay=0.0)


class Functions(InlinePlatform):
    def __init__(self, world):
        super().__init__(world.store.origin)
        self._world = world
        if world.tuning.slices:
            self.capabilities = BILLED

    async def _reduce(self, task):
        world = self._world
        if world.scheduler.now < world.platform_returns:
            raise RoundFailed(Reason.RUNTIME_UNAVAILABLE, "the platform is unavailable")
        world.scheduler.count("invocation")
        world.invoked.append(task)
        await asyncio.sleep(REDUCER_SECONDS)
        return await asyncio.to_thread(self._run, task)

    def _run(self, task):
        world = self._world
        fault = world.outages.endure([FUNCTIONS], "PUT", model_key("any"), PATIENCE)
        world.store.intercept = partial(_response, fault)
        try:
            result = reduce(task, self._allowed, Cancellation(), NO_PAUSES)
        except StoreFailure as failure:
            raise StoreFailed(str(failure)) from None
        except ReducerFailure as failure:
            raise FunctionFailed(str(failure)) from None
        if result.outcome is Outcome.DONE:
            world.attendance.record_fold(task.round)
        return result


def _response(fault, method):
    if fault is None or (method == "GET" and fault not in PATIENCE):
        return None
    status, code = RESPONSES[fault]
    return Reply(status, body=f"<Error><Code>{code}</Code></Error>".encode())
