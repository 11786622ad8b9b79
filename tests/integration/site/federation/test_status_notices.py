"""An invited site tells a running series why it has no update. Only a fixed code leaves it."""

import asyncio
import errno
import json
import shlex
import threading
from contextlib import suppress
from types import SimpleNamespace
from unittest.mock import Mock

import pytest
import safetensors.numpy
from support.e2e.waiting import wait_for
from support.live_run import PATIENCE, LiveRun
from support.member_series import UPDATES, members
from support.memory_store import MemoryStore
from support.series_kit import series
from support.stepped_series import initial_tensors

from gradsharding._coordinator.planning.sizing.tuning import Tuning
from gradsharding._coordinator.series.access import MemberServices
from gradsharding._shared.documents.status_notice import (
    KILLED_VARIABLE,
    OPT_OUT_VARIABLE,
    SiteState,
    status_key,
)
from gradsharding._site.federation import status_sender
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.session.series_file import SeriesFile
from gradsharding._tools.watching.watcher import Watcher
from gradsharding.api.series import parse_series
from gradsharding.cli import main
from gradsharding.cli.live import facts
from gradsharding.cli.reports.members import member_table
from gradsharding.client import AsyncFederation, Federation
from gradsharding.errors import StoreRefused

MODEL = "digits/0/model.safetensors"


class Study:
    """A running series that needs both north and south in each round."""

    def __init__(self, run, folder):
        self.bucket = run.bucket
        self.folder = folder
        self.run = run
        template = {"updates": UPDATES | {"deadlineSeconds": 900}, "aggregation": {}}
        template["output"] = {"bucket": "federation", "key": "digits/{round}/model.safetensors"}
        names = members(["north", "south"])
        document = series(members=names, template=template, initialModel={"key": MODEL}, rounds=2)
        self.spec = parse_series(document)
        self.bucket.put(MODEL, safetensors.numpy.save(initial_tensors()))
        services = MemberServices(self.spec, self.bucket, self.bucket, self.bucket)
        for name in ("north", "south"):
            invitation = services.invite(name, 3600, False).invitation
            (folder / f"{name}.json").write_text(json.dumps(invitation.to_document()))
        run.start(document).until_pointer("Collecting", 1)

    def join(self, *options):
        place = ["--urls", str(self.folder / "north.json"), "--dir", str(self.folder / "work")]
        return main(["join", *place, "--poll", "0.02", *options])

    def enter(self, name):
        site = Federation(urls=self.folder / f"{name}.json", state_dir=self.folder)
        site.wait(poll_seconds=0.02)
        return site

    def deliver(self, name):
        with self.enter(name) as site:
            site.upload(initial_tensors(1), num_examples=1)

    def notice(self, number=1):
        return self.bucket.get(status_key(f"digits/{number}/updates/", "north"))

    def snapshot(self):
        runtime = Runtime(open_buckets=lambda *_: (self.bucket, self.bucket))
        return Watcher(SeriesFile(self.run.path, self.spec, print, print), runtime).poll()

    def shown(self, number=1):
        notices = self.snapshot().report.rounds[number - 1].status_notices
        return {name: notice.state for name, notice in notices.items()}


@pytest.fixture
def study(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with (
        MemoryStore() as store,
        LiveRun(store.bucket("federation"), tmp_path, tuning=Tuning()) as run,
    ):
        yield Study(run, tmp_path)


def shell(script):
    return "--exec", shlex.join(["sh", "-c", script])


@pytest.mark.parametrize(
    ("script", "state"),
    [
        ("exit 1", SiteState.FAILED),
        ("kill -9 $$", SiteState.KILLED),
        ("exit 137", SiteState.KILLED),
        ("true", SiteState.INVALID_UPDATE),
        ('echo patient >"$GRADSHARDING_UPDATE"', SiteState.INVALID_UPDATE),
    ],
)
def test_command_reports_its_end(study, script, state):
    assert study.join(*shell(script)) != 0
    assert study.notice() == state.body
    assert study.shown() == {"north": state}


@pytest.mark.parametrize(
    ("statement", "state"),
    [
        ("raise ValueError('patient 7 is out of memory')", SiteState.FAILED),
        ("raise MemoryError('patient 7')", SiteState.OUT_OF_MEMORY),
        (f"raise OSError({errno.ENOSPC}, 'patient 7')", SiteState.DISK_FULL),
        ("raise KeyboardInterrupt", SiteState.STOPPED),
        ("return 'patient 7'", SiteState.INVALID_UPDATE),
    ],
)
def test_function_reports_its_end(study, tmp_path, statement, state):
    (tmp_path / "crashing.py").write_text(f"def train(weights, site):\n    {statement}\n")
    assert study.join("--function", f"{tmp_path / 'crashing.py'}:train") != 0
    assert study.notice() == state.body


def test_notice_is_shown_until_the_site_delivers(study):
    study.join(*shell("kill -9 $$"))
    snapshot = study.snapshot()
    assert dict(facts(snapshot))["round 1, north"].startswith("awaited (killed at ")
    _, first, _ = member_table(snapshot.report)
    assert (first[0], first[-1]) == ("north", "reported 'killed' in round 1")

    study.deliver("north")
    assert study.shown() == {}
    study.deliver("south")
    study.run.until_pointer("Collecting", 2)
    assert study.snapshot().report.rounds[0].used == 2


def test_site_that_ends_after_its_upload_tells_the_next_round(study):
    with study.enter("north") as site:
        site.upload(initial_tensors(1), num_examples=1)
        site.report_end()
    study.deliver("south")
    study.run.until_pointer("Collecting", 2)
    assert (study.shown(1), study.shown(2)) == ({}, {"north": SiteState.STOPPED})


def test_site_that_outlasts_its_round_tells_the_open_one(study):
    with study.enter("north") as slow:
        for name in ("north", "south"):
            study.deliver(name)
        study.run.until_pointer("Collecting", 2)
        slow.report_end(MemoryError())
    assert (study.notice(1), study.notice(2)) == (None, SiteState.OUT_OF_MEMORY.body)


def test_asynchronous_site_reports_its_end(study):
    async def fail():
        async with AsyncFederation(urls=study.folder / "north.json") as site:
            await site.wait(poll_seconds=0.02)
            await site.report_end(MemoryError())

    asyncio.run(fail())
    assert study.notice() == SiteState.OUT_OF_MEMORY.body


def test_exception_that_leaves_the_block_is_reported(study):
    with pytest.raises(MemoryError), study.enter("north"):
        raise MemoryError
    assert study.notice() == SiteState.OUT_OF_MEMORY.body


def test_exception_that_leaves_an_asynchronous_block_is_reported(study):
    async def fail():
        async with AsyncFederation(urls=study.folder / "north.json") as site:
            await site.wait(poll_seconds=0.02)
            raise KeyError("patient 7")

    with pytest.raises(KeyError):
        asyncio.run(fail())
    assert study.notice() == SiteState.FAILED.body


def test_block_that_ends_normally_or_after_close_reports_nothing(study):
    with study.enter("north"):
        pass
    with suppress(KeyError), study.enter("north") as site:
        site.close()
        raise KeyError
    assert study.notice() is None


def test_restart_after_a_kill_is_shown_until_the_site_delivers(study, monkeypatch):
    monkeypatch.setenv(KILLED_VARIABLE, "1")
    with study.enter("north") as site:
        monkeypatch.delenv(KILLED_VARIABLE)
        wait_for("the notice", study.notice, PATIENCE, every=0.02)
        _, first, _ = member_table(study.snapshot().report)
        assert (first[0], first[-1]) == ("north", "reported 'restarted after a kill' in round 1")

        site.upload(initial_tensors(1), num_examples=1)
        study.deliver("south")
        assert site.wait(poll_seconds=0.02).round == 2
        notice = wait_for("the next notice", lambda: study.notice(2), PATIENCE, every=0.02)
    assert notice == SiteState.STARTED.body


def test_notice_that_lacks_memory_prints_no_traceback(study, monkeypatch):
    uncaught = []
    monkeypatch.setattr(threading, "excepthook", uncaught.append)
    with study.enter("north") as site:
        monkeypatch.setattr(site._access, "refresh_urls", Mock(side_effect=MemoryError))
        site.report_end(MemoryError())
    assert uncaught == []


def test_site_can_opt_out(study, monkeypatch):
    monkeypatch.setenv(OPT_OUT_VARIABLE, "1")
    study.join(*shell("exit 1"))
    assert study.notice() is None


@pytest.mark.parametrize(("is_secure", "refusal"), [(True, None), (False, "it has a pin")])
def test_secure_site_ignores_an_offered_url(study, is_secure, refusal):
    with study.enter("north") as site:
        offered = {notice.key: notice.bucket for notice in site.access.urls.status}
        access = SimpleNamespace(
            client="north",
            store=site.access,
            status_keys=offered.copy,
            refresh_urls=lambda _until: None,
            plain_refusal=lambda: refusal,
        )
        sender = status_sender.StatusSender(access, is_secure=is_secure)
        sender.announce(site.poll(), SiteState.STARTED)
        sender.end(ValueError())
    assert len(offered) == 2
    assert study.notice() is None


def test_second_process_does_not_speak_for_the_first(study):
    with study.enter("north") as site:
        site.report_end(StoreRefused("Another process is using the state folder.", "Busy"))
    assert study.notice() is None


def test_no_member_can_read_a_notice(study):
    study.join(*shell("exit 1"))
    for name in ("north", "south"):
        with study.enter(name) as site:
            assert not [read for read in site.access.urls.reads if "/updates/" in read.key]


def test_hanging_store_neither_holds_the_site_nor_hides_its_error(study, capsys):
    released = threading.Event()

    def hang(operation, key):
        if operation == "http PUT" and key.endswith(".status"):
            released.wait()

    study.bucket.store.before = hang
    try:
        assert study.join(*shell("exit 7")) == 3
        assert study.notice() is None
    finally:
        released.set()
    assert "status 7" in capsys.readouterr().err
    wait_for("the delayed notice", study.notice, PATIENCE, every=0.02)


@pytest.mark.parametrize("body", [b"", b"out of memory", b"\x1b[2J<script>" * 100])
def test_junk_is_not_shown(study, body):
    study.bucket.put(status_key("digits/1/updates/", "north"), body)
    assert study.shown() == {}
