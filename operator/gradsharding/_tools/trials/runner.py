"""Run the series of a trial on a thread, with its messages in a log."""

import asyncio
import sys
import threading
from collections.abc import Coroutine, Iterator
from contextlib import AbstractContextManager, contextmanager, nullcontext, suppress
from dataclasses import replace
from typing import Any

from gradsharding._tools.running.series import SeriesCallbacks, execute_series
from gradsharding._tools.running.series_loop import SeriesEnd, ServeSites
from gradsharding._tools.session.progress import ProgressReporter, RoundObserver
from gradsharding._tools.session.results import RoundResult
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.session.series_file import SeriesFile
from gradsharding._tools.trials.errors import TrialFailed
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.logs import Log
from gradsharding.api.series import SeriesSpec
from gradsharding.errors import UNCAPPED_WARNING, ModelWarning


class Runner:
    """What ``gradsharding run`` does, but in this process, so that the workers need not poll.

    Attributes:
        has_news: Set when a round fails, and at the end.
        has_opened_round: Whether the pointer is this run's, and no longer an earlier one's.
        error: Why the series has not finished, once ``has_ended`` is true.
    """

    def __init__(self, folder: TrialFolder, series: SeriesSpec, runtime: Runtime) -> None:
        self.log = Log(folder.runner_log)
        self.has_news = threading.Event()
        self.has_opened_round = False
        self.has_ended = False
        self.error: BaseException | None = None
        self._file = SeriesFile(folder.series, series, self.log.write, self._warn)
        self._runtime = runtime
        self._warnings: set[ModelWarning] = set()
        self._must_stop = asyncio.Event()

    @contextmanager
    def running(self, sites: ServeSites | None) -> Iterator[None]:
        """Run the series during the block. If it is unfinished by then, it stays resumable."""
        if sys.platform == "darwin":
            self._warn(UNCAPPED_WARNING)
        loop = asyncio.new_event_loop()
        thread = threading.Thread(
            target=self._serve, args=(loop, sites), name="gradsharding-trial", daemon=True
        )
        try:
            thread.start()
            yield
        finally:
            with suppress(RuntimeError):  # the loop is already closed
                loop.call_soon_threadsafe(self._must_stop.set)
            if thread.is_alive():
                thread.join()

    def _serve(self, loop: asyncio.AbstractEventLoop, sites: ServeSites | None) -> None:
        callbacks = SeriesCallbacks(self._observe, self.log.write, self._record)
        try:
            with asyncio.Runner(loop_factory=lambda: loop) as runner:
                result = execute_series(
                    self._file.series,
                    replace(self._runtime, awaits_store=False),
                    "local",
                    callbacks,
                    lambda work: runner.run(self._until_stopped(work)),
                    file=self._file,
                    serve_sites=sites,
                    keeps_manifests=False,
                )
            if not result.succeeded:
                self.error = self.log.failure(f"the series failed: {result.message.rstrip('.')}")
        except TrialFailed as failure:
            # The runner's frames would bury the user's traceback, which is in the message.
            self.error = failure.with_traceback(None)
        except BaseException as error:  # noqa: BLE001 - raised in the trial's own thread
            self.error = error
        finally:
            self.has_ended = True
            self.has_news.set()

    async def _until_stopped(self, work: Coroutine[Any, Any, SeriesEnd]) -> SeriesEnd:
        series = asyncio.create_task(work)
        stop = asyncio.create_task(self._must_stop.wait())
        await asyncio.wait([series, stop], return_when=asyncio.FIRST_COMPLETED)
        stop.cancel()
        series.cancel()
        return await series

    def _observe(self, _number: int) -> AbstractContextManager[RoundObserver]:
        self.has_opened_round = True
        return nullcontext(ProgressReporter(lambda _progress: None))

    def _record(self, result: RoundResult) -> None:
        for warning in result.warnings:
            if warning not in self._warnings:
                self._warnings.add(warning)
                self._warn(f"round {result.round}: {warning.code}: {warning.message}")
        if not result.succeeded:
            self.has_news.set()

    def _warn(self, message: str) -> None:
        self.log.write(f"warning: {message}")
