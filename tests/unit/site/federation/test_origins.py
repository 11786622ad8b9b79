"""A site connects only where its invitation, or its own options, allow."""

import asyncio
import json
from dataclasses import replace
from urllib.parse import urlsplit

import pytest
from support.invited_series import InvitedSeries
from support.memory_store import MemoryStore
from support.scripted_server import Reply, passed_on, refusal, serving
from support.secure_kit import identity_of, make_roster
from support.secure_sites import eventually

from gradsharding._coordinator.members.delivery import origin_of_all_buckets
from gradsharding._site.federation.access.origins import OriginPolicy
from gradsharding.cli import main
from gradsharding.client import AsyncFederation, Federation, Invitation
from gradsharding.errors import ResourceError, StoreRefused, StoreUnreachable

FINGERPRINT = make_roster(["a", "b", "c", "d"]).fingerprint


@pytest.fixture
def series(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    (tmp_path / "a.key").write_bytes(identity_of("a").to_pem())
    (tmp_path / "a.key").chmod(0o600)
    with MemoryStore() as store, InvitedSeries(store.bucket("federation"), tmp_path) as series:
        yield series


@pytest.fixture
def relay(series):
    """The origin and requests of a second server, which relays to the store."""
    store = origin_of(series.stored_url())
    with serving(lambda request: passed_on(request, store)) as server:
        yield server


def origin_of(url):
    return f"http://{urlsplit(url).netloc}"


def pin(series):
    return {"identity": series.folder / "a.key", "roster": FINGERPRINT}


def move(series, origin):
    """Renew the document, with all its URLs at another origin."""
    series.pass_time(0.1)
    store = origin_of(series.renew().url)
    document = json.loads(series.bucket.get(series.document_key).decode().replace(store, origin))
    document["origin"] = origin
    series.bucket.put(series.document_key, json.dumps(document).encode())


def assert_refused(site, origin):
    with pytest.raises(StoreRefused) as raised:
        site.poll()
    assert raised.value.code == "OriginRefused"
    assert origin in str(raised.value)
    assert "?" not in str(raised.value)


@pytest.mark.parametrize(
    "path",
    [
        ["url"],
        ["fallback", "url"],
        ["urls", "reads", 0, "url"],
        ["urls", "config", 0, "url"],
        ["urls", "updates", 0, "put"],
        ["urls", "updates", 0, "multipart", "parts", 1],
        ["urls", "updates", 0, "multipart", "complete"],
        ["urls", "updates", 0, "multipart", "list"],
    ],
    ids=str,
)
def test_pinned_site_refuses_each_url_of_another_origin(series, relay, path):
    origin, requests = relay
    delivered = series.file.read_bytes()
    document = json.loads(series.bucket.get(series.document_key))
    url = document["url"]
    document["fallback"] = {"url": url, "expires": 1}
    document["urls"]["config"] = [{"name": "config.json", "url": url}]
    multipart = {"upload_id": "u", "part_bytes": 1, "parts": [url, url]}
    document["urls"]["updates"][0]["multipart"] = multipart | {"complete": url, "list": url}
    holder = document
    for step in path[:-1]:
        holder = holder[step]
    holder[path[-1]] = holder[path[-1]].replace(origin_of(url), origin)
    series.bucket.put(series.document_key, json.dumps(document).encode())
    with Federation(urls=series.file, **pin(series)) as site:
        assert_refused(site, origin)
    assert requests == []
    assert series.file.read_bytes() == delivered


@pytest.mark.parametrize("is_read_only", [False, True])
def test_other_site_warns_once_and_remembers_the_delivered_origin(series, relay, is_read_only):
    origin, requests = relay
    if is_read_only:
        series.file.chmod(0o400)
    for run in (1, 2):
        with series.client() as site:
            for _ in range(2):
                series.publish()
                move(series, origin)
                site.wait(timeout_seconds=0, tell=series.messages.append)
        assert [origin in message for message in series.messages] == [True] * run
    assert requests
    requests.clear()
    with Federation(urls=series.file, **pin(series)) as site:
        assert_refused(site, origin)
    assert requests == []


def test_thread_does_not_read_a_stored_url_of_another_origin(series, relay, caplog):
    origin, requests = relay
    move(series, origin)
    with series.client() as site:
        site.poll()
    assert origin_of(series.stored_url()) == origin
    requests.clear()
    caplog.set_level("INFO")
    with Federation(urls=series.file, **pin(series)):
        eventually(lambda: "cannot renew the invitation" in caplog.text)
    assert requests == []


def test_recorded_pin_also_refuses_other_origins(series, relay, capsys):
    origin, requests = relay
    Federation(urls=series.file, **pin(series)).close()
    move(series, origin)
    command = ["download", "--urls", str(series.file), str(series.model)]
    assert main(command) == 4
    assert "--allow-origin" in capsys.readouterr().err
    assert requests == []
    assert main([*command, "--allow-origin", origin, "--allow-origin", "https://s3.example"]) == 0
    assert requests


@pytest.mark.parametrize(
    "command",
    [["upload", "{update}"], ["download", "--best"], ["roster"], ["join", "--exec", "unused"]],
    ids=lambda command: command[0],
)
def test_commands_pass_on_allowed_origins(series, relay, command, monkeypatch):
    origin, requests = relay
    monkeypatch.chdir(series.folder)
    update = series.folder / "update.safetensors"
    update.touch()
    Federation(urls=series.file, **pin(series)).close()
    move(series, origin)
    arguments = [argument.format(update=update) for argument in command]
    main([*arguments, "--urls", str(series.file), "--allow-origin", origin])
    assert requests


def test_allowed_origin_is_followed_without_a_warning(series, relay, caplog):
    origin, requests = relay
    move(series, origin)

    async def poll():
        options = {"allow_origins": [origin], **pin(series)}
        async with AsyncFederation(urls=series.file, **options) as site:
            return await site.poll()

    assert asyncio.run(poll()).round == 1
    assert requests
    assert origin not in caplog.text


def test_new_invitation_sets_a_new_origin(series, relay):
    origin, _ = relay
    with Federation(urls=series.file, **pin(series)) as site:
        move(series, origin)
        assert_refused(site, origin)
        invitation = series.invitation()
        moved = replace(invitation, url=invitation.url.replace(origin_of(invitation.url), origin))
        series.file.write_text(json.dumps(moved.to_document()))
        assert site.poll().round == 1


@pytest.mark.parametrize(
    ("delivered", "url", "is_same"),
    [
        ("https://s3.example.org", "https://S3.example.org:443/b/k?s", True),
        ("https://s3.example.org", "https://s3.example.org:444/k", False),
        ("http://s3.example.org:443", "https://s3.example.org/k", False),
        ("https://s3.example.org", "https://wiki.example.org/k", False),
        ("https://example.org", "https://wiki.example.org/k", False),
        ("https://s3.example.org", "https://s3.example.org@wiki.example.org/k", False),
        ("http://192.0.2.1", "http://198.0.2.1/k", False),
        ("https://*.s3.example.org", "https://updates.s3.example.org/k", True),
        ("https://*.s3.example.org", "https://s3.example.org/a.b/k", True),
        ("https://*.s3.example.org", "https://nots3.example.org/k", False),
        ("https://a.s3.us-east-1.amazonaws.com", "https://b.s3.eu-west-2.amazonaws.com/k", True),
        ("https://a.s3.us-east-1.amazonaws.com", "https://s3.amazonaws.com/a.b/k", True),
        ("https://s3.amazonaws.com", "https://s3.cn-north-1.amazonaws.com.cn/k", False),
        ("https://s3.amazonaws.com", "https://s3.amazonaws.com.example.org/k", False),
        ("https://s3.amazonaws.com", "https://s3.notamazonaws.com/k", False),
        ("https://s3.amazonaws.com", "https://s3.us-east-1.elb.amazonaws.com/k", False),
    ],
)
def test_origins_ignore_only_the_bucket_and_the_aws_region(delivered, url, is_same):
    warnings = []
    OriginPolicy(delivered, (), warnings.append).check([url], is_pinned=False)
    assert len(warnings) == (0 if is_same else 1)


def test_downgrade_to_http_is_refused_unless_allowed():
    urls = ["http://s3.example.org/k"]
    with pytest.raises(StoreRefused) as raised:
        OriginPolicy("https://s3.example.org", (), pytest.fail).check(urls, is_pinned=False)
    assert raised.value.code == "OriginRefused"
    allowing = OriginPolicy("https://s3.example.org", ["http://s3.example.org"], pytest.fail)
    allowing.check(urls, is_pinned=True)


@pytest.mark.parametrize(
    ("start", "origin"),
    [
        ("https://store.example.org:9000", "https://*.example.org:9000"),
        ("https://store.example.org/store", None),
    ],
)
def test_new_invitation_says_whether_its_host_names_the_bucket(start, origin):
    invitation = Invitation("a", "s", f"{start}/s/latest.json.access/a/.t.json?s", 1)
    assert origin_of_all_buckets(invitation, "store", "s/latest.json") == origin


def test_host_that_parsers_read_differently_is_invalid():
    invitation = Invitation("a", "s", "https://wiki.example.org\\@s3.example.org/k", 1)
    with pytest.raises(ResourceError, match="url: expected"):
        Invitation.from_json(json.dumps(invitation.to_document()).encode(), "file")


@pytest.mark.parametrize("origin", ["s3.example.org", "https://s3.example.org/k?secret", ""])
def test_invalid_allowed_origin_is_rejected(series, origin):
    with pytest.raises(ResourceError, match="--allow-origin") as raised:
        Federation(urls=series.file, allow_origins=[origin])
    assert "secret" not in str(raised.value)


@pytest.mark.parametrize(
    ("reply", "error", "fix"),
    [
        (Reply(403, b"<html>No</html>", {"Content-Type": "text/html"}), StoreUnreachable, "proxy"),
        (Reply(200, b"<html>Hi</html>", {"Content-Type": "text/html"}), StoreUnreachable, "proxy"),
        (Reply(403, b"Forbidden"), StoreUnreachable, "proxy"),
        (refusal("InvalidAccessKeyId"), StoreRefused, "new invitation"),
    ],
)
def test_first_response_from_a_proxy_is_not_taken_for_an_expiration(reply, error, fix):
    with serving(lambda _: reply) as (origin, _):
        invitation = Invitation("a", "s", f"{origin}/b/latest.json.access/a/.t.json", 1 << 33)
        with Federation(urls=invitation) as site, pytest.raises(error, match=fix):
            site.poll()
