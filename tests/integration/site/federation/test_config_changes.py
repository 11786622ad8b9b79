"""A site notices changed config files, and downloads none beyond the limits."""

import json
import sys
from dataclasses import replace

import pytest
from support.memory_store import MemoryStore
from support.scripted_server import Reply, serving
from support.stepped_series import SteppedSeries, model_key

from gradsharding._coordinator.rounds.collection import config_files
from gradsharding._shared.documents.config_limits import MAX_BYTES, MAX_FILES, MAX_TOTAL_BYTES
from gradsharding._shared.documents.urls import ConfigUrl, Read
from gradsharding._shared.store.s3.s3_bucket import MAX_SMALL_OBJECT
from gradsharding.cli import main
from gradsharding.client import Federation, UrlAccess, UrlSet, download
from gradsharding.errors import StoreRefused

NAMES = ("config.json", "vocab.txt")


@pytest.fixture
def series(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    with MemoryStore() as store:
        yield SteppedSeries(store.bucket("federation"), tmp_path)


def urls_of(series):
    urls = series.urls()
    vocabulary = urls.config[0].url
    return replace(urls, config=(*urls.config, ConfigUrl("vocab.txt", vocabulary)))


def fetch(series, site, names, **changes):
    series.publish(config=names, **changes)
    series.download(site, config_folder=series.folder / "config")


@pytest.mark.parametrize("compression", [None, "Int4"])
@pytest.mark.parametrize("restarts", [False, True])
def test_site_warns_once_about_each_change(series, restarts, compression):
    steps = [
        (NAMES[:1], b"{}", None),
        (NAMES[:1], b"{}", None),
        (NAMES[:1], b"[]", "(changed: 'config.json')"),
        (NAMES, b"[]", "(added: 'vocab.txt')"),
        (NAMES, b"[]", None),
        ((), b"[]", "(removed: 'config.json', 'vocab.txt')"),
        (NAMES[:1], b"[]", "(added: 'config.json')"),
    ]
    site = Federation(urls=urls_of(series))
    for names, content, change in steps:
        series.bucket.put("0/config.json", content)
        if restarts:
            site.close()
            site = Federation(urls=urls_of(series))
        fetch(series, site, names, compression=compression)
        warnings = [message for message in series.messages if "config files" in message]
        assert [change in message for message in warnings] == ([True] if change else [])
        series.messages.clear()
    site.close()


def test_restarted_join_warns(series, capsys):
    file = series.folder / "a.json"
    file.write_text(json.dumps(series.urls().to_document()))
    trainer = f'"{sys.executable}" -S -c "raise SystemExit(1)"'
    command = ["join", "--urls", str(file), "--dir", str(series.folder / "a"), "--exec", trainer]
    for content, is_change in ((b"{}", False), (b"[]", True)):
        series.bucket.put("0/config.json", content)
        assert main(command) == 3
        assert ("changed: 'config.json'" in capsys.readouterr().err) == is_change


@pytest.mark.parametrize("is_folder", [False, True])
@pytest.mark.parametrize(
    ("count", "size", "problem"),
    [
        (1, MAX_BYTES + 1, "'0.json' has"),
        (MAX_TOTAL_BYTES // MAX_BYTES + 1, MAX_BYTES, "in total"),
        (MAX_FILES + 1, 1, f"{MAX_FILES + 1} config files"),
    ],
)
def test_config_beyond_the_limits_is_not_downloaded(series, is_folder, count, size, problem):
    names = [f"{number}.json" for number in range(count)]
    bucket = series.bucket.name
    reply = Reply(206, b"{", {"Content-Range": f"bytes 0-0/{size}", "ETag": '"e"'})
    folder = series.folder / "config"
    folder.mkdir()
    with serving(lambda _: reply) as (origin, requests):
        reads = [Read(bucket, f"0/{name}", f"{origin}/{name}") for name in names]
        urls = UrlSet("a", 1 << 40, None, None, (*series.urls().reads, *reads), ())
        path = folder if is_folder else series.model
        with pytest.raises(StoreRefused, match=problem) as raised:
            download(
                UrlAccess(urls, bucket), model_key(0), path, config=names, config_folder=folder
            )
    assert raised.value.code == "ConfigTooLarge"
    assert all(request.headers["Range"] == "bytes=0-0" for request in requests)
    assert list(folder.iterdir()) == []


def test_round_copies_what_a_site_accepts():
    limits = (config_files.MAX_BYTES, config_files.MAX_FILES, config_files.MAX_TOTAL_BYTES)
    assert limits == (MAX_BYTES, MAX_FILES, MAX_TOTAL_BYTES)
    assert MAX_BYTES <= MAX_SMALL_OBJECT
