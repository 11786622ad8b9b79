"""The background loop cleans up before an interrupt or an error reaches its caller."""

import asyncio
import signal

import pytest

from gradsharding._tools.session.background import BackgroundLoop


def run_until_stopped(callback, cleaned):
    loop = BackgroundLoop()

    async def work():
        try:
            loop.relay(callback)(signal.SIGINT)
            await asyncio.Event().wait()
        finally:
            await asyncio.sleep(0.01)
            cleaned.append(True)

    loop.run(work())


def test_callback_error_cancels_work():
    cleaned = []
    with pytest.raises(ZeroDivisionError):
        run_until_stopped(lambda _value: 1 / 0, cleaned)
    assert cleaned == [True]


def test_first_sigint_under_asyncio_run_cancels_work():
    """asyncio.run handles SIGINT by cancelling its task, which a blocking call would not notice."""
    cleaned = []

    async def main():
        run_until_stopped(signal.raise_signal, cleaned)

    with pytest.raises(KeyboardInterrupt):
        asyncio.run(main())
    assert cleaned == [True]


def test_callbacks_run_before_error_is_raised():
    loop, seen = BackgroundLoop(), []

    async def work():
        for number in range(3):
            loop.relay(seen.append)(number)
        raise LookupError("missing")

    with pytest.raises(LookupError, match="missing"):
        loop.run(work())
    assert seen == [0, 1, 2]
