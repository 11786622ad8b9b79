"""The loop of ``gradsharding run`` in a thread, on a memory store, with a file that tests edit."""

import asyncio
import itertools
import json
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import nullcontext

from support.e2e.waiting import wait_for
from support.inline_platform import InlinePlatform
from support.round_kit import SMALL
from support.series_kit import POINTER, pointer

from gradsharding._coordinator.rounds.state.timing import Timing
from gradsharding._tools.running.series import SeriesCallbacks, execute_series
from gradsharding._tools.session.progress import ProgressReporter
from gradsharding._tools.session.resources import read_series
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.session.series_file import SETTLE_SECONDS, SeriesFile

PATIENCE = 60
_QUICK = Timing(shortest=0.05, quickest=0.02, longest=0.05, ask_again=0.001)


class LiveRun:
    """A context manager that stops the run. ``messages`` has its notes and warnings."""

    def __init__(self, bucket, folder, awaits_store=True, platform=InlinePlatform, tuning=SMALL):
        self._platform = platform
        self._tuning = tuning
        self._awaits_store = awaits_store
        self.bucket = bucket
        self.path = folder / "series.yaml"
        self.messages = []
        self._pool = ThreadPoolExecutor(1)
        self._stopping = threading.Event()
        self._running = None

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.stop()
        self._pool.shutdown()

    def save(self, document):
        draft = self.path.with_suffix(".new")
        draft.write_text(json.dumps(document))
        draft.replace(self.path)

    def start(self, document):
        self.save(document)
        self._stopping.clear()
        self._running = self._pool.submit(self._run)
        return self

    def stop(self):
        self._stopping.set()
        if self._running is not None:
            self._running.exception(PATIENCE)

    def result(self):
        return self._running.result(PATIENCE)

    def until(self, what, probe):
        def check():
            has_ended = self._running.done()
            found = probe()
            assert found or not has_ended, (what, self.result(), self.messages)
            return found

        return wait_for(what, check, PATIENCE, every=0.02)

    def until_said(self, text):
        return self.until(text, lambda: [said for said in self.messages if text in said])[-1]

    def until_pointer(self, state, number):
        def reached():
            now = self.bucket.stat(POINTER) and pointer(self.bucket)
            return now if now and (now.state, now.round) == (state, number) else None

        return self.until(f"round {number}: {state}", reached)

    def _run(self):
        bucket = self.bucket
        say = self.messages.append
        series = read_series(self.path)
        # Every read of this clock is late enough for an edit to have settled.
        file = SeriesFile(self.path, series, say, say, itertools.count(0, SETTLE_SECONDS).__next__)
        runtime = Runtime(
            open_buckets=lambda *_: (bucket, bucket),
            open_platform=lambda *_: self._platform(bucket.origin),
            tuning=self._tuning,
            timing=_QUICK,
            awaits_store=self._awaits_store,
        )
        callbacks = SeriesCallbacks(
            lambda number: nullcontext(ProgressReporter(lambda _progress: None, number)),
            say,
            lambda _result: None,
        )

        def run(work):
            return asyncio.run(self._stoppable(work))

        return execute_series(series, runtime, "local", callbacks, run, file=file)

    async def _stoppable(self, work):
        task = asyncio.ensure_future(work)
        while not task.done() and not self._stopping.is_set():
            await asyncio.wait([task], timeout=0.02)
        task.cancel()
        return await task
