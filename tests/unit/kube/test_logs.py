import io
import json
import logging

import pytest

from gradsharding.cli.ui.outages import showing_outages
from gradsharding.kube.handlers import NextPass
from gradsharding.kube.logs import configure


@pytest.fixture
def logged():
    """Yield a function that returns the parsed log lines; restore the loggers afterwards."""
    root, quiet = logging.getLogger(), logging.getLogger("asyncio")
    handlers, quiet_handlers, propagate = list(root.handlers), list(quiet.handlers), quiet.propagate
    levels = {
        logger: logger.level
        for logger in [root, *map(logging.getLogger, list(root.manager.loggerDict))]
    }
    # Pytest's own handlers get the filter too, and would hide these records from later tests.
    filters = {handler: list(handler.filters) for handler in handlers}
    configure(as_json=True)
    (ours,) = (handler for handler in root.handlers if handler not in handlers)
    ours.setStream(io.StringIO())
    yield lambda: [json.loads(line) for line in ours.stream.getvalue().splitlines()]
    root.removeHandler(ours)
    for handler, original in filters.items():
        handler.filters[:] = original
    quiet.handlers[:], quiet.propagate = quiet_handlers, propagate
    for logger in [root, *map(logging.getLogger, list(root.manager.loggerDict))]:
        logger.setLevel(levels.get(logger, logging.NOTSET))


def test_routine_kopf_records_are_dropped(logged):
    log = logging.getLogger("kopf.objects")
    log.error(f"Daemon 'round' failed temporarily: {NextPass(0.0)}")
    log.warning("Daemon 'round' is cancelled. Will escalate.")
    log.info("Handler 'let-go' succeeded.")
    log.error("Daemon 'round' failed temporarily: no such thing")
    assert [line["message"] for line in logged()] == [
        "Daemon 'round' failed temporarily: no such thing"
    ]


def test_request_retries_are_not_logged(logged):
    """availability.py reports the problem once instead."""
    logging.getLogger("kopf.objects").error(
        "Request attempt #7 failed; will retry: PATCH https://… -> 500"
    )
    logging.getLogger("kopf._core.reactor.orchestration").error(
        "Watcher for aggregationrounds has failed: 404"
    )
    logging.getLogger("gradsharding.kube.runtime.availability").warning("waiting: HTTP 500")
    assert [line["message"] for line in logged()] == ["waiting: HTTP 500"]


def test_lines_carry_round_and_shard(logged):
    extra = {"namespace": "federation", "round": "digits-7", "shard": 3}
    logging.getLogger("gradsharding.kube.operator").info("shard %d: Done", 3, extra=extra)
    (line,) = logged()
    assert line["message"] == "shard 3: Done"
    assert {key: line[key] for key in extra} == extra


def test_store_outage_is_logged_only_as_json(request, capsys):
    with showing_outages():  # as around every command, before the operator configures logging
        logged = request.getfixturevalue("logged")
        logging.getLogger("gradsharding.store.outages").warning("The store is unreachable")
    assert [line["message"] for line in logged()] == ["The store is unreachable"]
    assert capsys.readouterr().err == ""
