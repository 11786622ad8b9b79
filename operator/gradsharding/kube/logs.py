"""Configure JSON or plain-text logging."""

import logging

import kopf

from gradsharding.kube.handlers import NextPass


class _KopfNoiseFilter(logging.Filter):
    """Drop Kopf's log records about NextPass, stopped daemons, retries and ended watches.

    The first two are routine, and availability.py reports API problems once.
    """

    def filter(self, record: logging.LogRecord) -> bool:
        text = record.getMessage()
        if text.startswith(("Request attempt", "Watcher for")) and record.name.startswith("kopf"):
            return False
        return not text.endswith((NextPass.MARK, "is cancelled. Will escalate."))


def configure(*, as_json: bool) -> None:
    """Configure the root logger. Call once per process."""
    kopf.configure(log_format=kopf.LogFormat.JSON if as_json else kopf.LogFormat.FULL)
    for handler in logging.getLogger().handlers:
        handler.addFilter(_KopfNoiseFilter())
    logging.getLogger("gradsharding").setLevel(logging.INFO)
    # The command line prints outages as bare text, which would repeat them and break a JSON log.
    logging.getLogger("gradsharding.store.outages").handlers.clear()
    logging.getLogger("gradsharding.store.preflight").handlers.clear()
    logging.getLogger("gradsharding.botocore").handlers.clear()
    for chatty in ("kopf.activities", "kopf._core", "kopf.objects", "asyncio", "aiohttp"):
        logging.getLogger(chatty).setLevel(logging.WARNING)
