"""``gradsharding invite`` writes a private file and shows no secret."""

import json
import logging
import stat
import time

import pytest
import urllib3
from support.fake_minio import EXTRACTION, TRAILER, as_minio
from support.series_kit import series

from gradsharding._coordinator.members.keeper import AccessKeeper
from gradsharding._shared.documents.invitation import Invitation, Revocation, parse_access
from gradsharding._shared.store.checks import Bench
from gradsharding._shared.store.credentials import Credentials
from gradsharding._shared.store.wire.connections import redact_signed_urls
from gradsharding._shared.store.wire.error_mapping import rejection_error, unreachable_error
from gradsharding.api.series import parse_series
from gradsharding.errors import StoreRefused, StoreUnreachable


@pytest.fixture
def invite(bucket, wired, command, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with urllib3.PoolManager(retries=False, timeout=30) as web:
        wired["open_bench"] = lambda place, _: Bench(bucket, place.folder, web, bucket.put, bucket)

        def run(*arguments, **changes):
            changes.setdefault("template", {"store": {"endpoint": "http://store.svc:9000"}})
            resource = series(**{"members": [{"name": "north"}, {"name": "south"}], **changes})
            del resource["spec"]["template"]["updates"]["maxCount"]
            (tmp_path / "series.yaml").write_text(json.dumps(resource))
            return command("invite", "series.yaml", *arguments)

        yield run


def fetch(file):
    url = Invitation.from_json(file.read_bytes(), file.name).url
    with urllib3.PoolManager() as web:
        return parse_access(web.request("GET", url).data, file.name)


def test_file_is_private_and_output_has_no_secret(invite, bucket, tmp_path):
    file = tmp_path / "north.json"
    file.touch(0o644)
    status, out, err = invite("north", "--hours", "2", "--json")
    result = json.loads(out)
    assert (status, result["file"], result["warnings"]) == (0, "north.json", [])
    assert result["expires"] == pytest.approx(time.time() + 7200, abs=60)
    assert (stat.S_IMODE(file.stat().st_mode), fetch(file).lifetime) == (0o600, 7200)
    [stored] = [info for info in bucket.list("") if ".access/north/" in info.key]
    assert stored.key[-37:-5] not in out + err


def test_replace_revokes_only_if_the_new_file_can_be_written(invite, tmp_path):
    invite("north")
    status, _, err = invite("north", "--replace", "-o", "missing/new.json")
    assert status != 0
    assert "missing/new.json" in err
    assert fetch(tmp_path / "north.json").invitation.member == "north"
    assert json.loads(invite("north", "--replace", "-o", "new.json", "--json")[1])["replaced"] == 1
    assert fetch(tmp_path / "north.json") == Revocation("north", "replaced")


def test_expiry_with_a_session_token_is_unknown(invite, bucket):
    bucket.store.credentials = Credentials("temporary", "secret", "token")
    assert json.loads(invite("north", "--json")[1])["expires"] is None
    assert "unknown" in "".join(invite("north")[1:])


def test_temporary_credentials_cause_a_warning(invite, bucket):
    bucket.store.credentials = Credentials("temporary", "secret", "token")
    status, out, err = invite("north", "--json")
    assert status == 0
    assert [warning["code"] for warning in json.loads(out)["warnings"]] == ["ShortLivedCredentials"]
    assert "long-lived" in err


def let_urls_copy(bucket):
    def copy(op, key):
        if op == "http PUT":
            bucket.put(key, bucket.get(key.replace("/own", "/another")))

    bucket.store.after = copy


def warning_codes(out):
    return [warning["code"] for warning in json.loads(out)["warnings"]]


def test_store_whose_urls_copy_is_refused_unless_it_is_accepted(invite, bucket, tmp_path):
    let_urls_copy(bucket)
    status, _, err = invite("north")
    assert (status, list(bucket.list("")), list(tmp_path.glob("north*"))) == (2, [], [])
    assert "urls-copy-nothing" in err
    assert "--insecure" in err
    status, out, _ = invite("north", "--json", "--insecure")
    assert (status, warning_codes(out)) == (0, ["MembersNotShielded"])


def test_renewal_and_replacement_are_never_refused(invite, bucket, tmp_path):
    invite("south", "-o", "leaked.json")
    let_urls_copy(bucket)
    assert invite("--all")[0] == 2
    assert [file.name for file in tmp_path.glob("*th.json")] == ["south.json"]
    for options in ([], ["--replace"]):
        status, out, _ = invite("south", "--json", *options)
        assert (status, warning_codes(out)) == (0, ["MembersNotShielded"])
    assert fetch(tmp_path / "leaked.json") == Revocation("south", "replaced")


def test_invitation_that_the_operator_withholds_is_no_earlier_one(invite, bucket, tmp_path):
    members = [{"name": "north", "secretName": "for-north"}, {"name": "south"}]
    let_urls_copy(bucket)
    assert invite("north", members=members)[0] == 2
    spec = parse_series(json.loads((tmp_path / "series.yaml").read_text()))
    operator = AccessKeeper(spec, (bucket,) * 3, tuple, fills_secrets=True)
    operator.renew(None)
    assert list(operator.deliveries) == ["north"]

    assert invite("north", members=members)[0] == 2
    assert invite("north", "--insecure", members=members)[0] == 0
    operator.renew(None)
    assert invite("north", members=members)[0] == 0


def test_check_that_cannot_run_only_warns(invite, bucket):
    def deny(operation, key):
        if operation == "put" and ".doctor/" in key:
            raise StoreRefused("denied", "AccessDenied")

    bucket.store.before = deny
    status, out, _ = invite("north", "--json")
    assert (status, warning_codes(out)) == (0, ["MembersNotShielded"])


@pytest.mark.parametrize(
    ("denied", "expected"), [([], 2), ([TRAILER], 2), ([TRAILER, EXTRACTION], 0)]
)
def test_minio_without_its_policy_is_refused(invite, wired, denied, expected):
    open_bench = wired["open_bench"]
    wired["open_bench"] = lambda *arguments: as_minio(open_bench(*arguments), denied)
    status, _, err = invite("north")
    assert (status, "docs/policies/minio.json" in err) == (expected, bool(expected))


@pytest.mark.parametrize(
    ("address", "is_refused"),
    [
        ("http://store.test:9000", True),
        ("http://10.0.0.7:9000", True),
        ("http://[fd00::7]:9000", True),
        ("http://store.svc.test", True),
        ("https://store.test", False),
        ("http://127.0.0.2:9000", False),
        ("http://[::1]:9000", False),
        ("http://minio:9000", False),
        ("http://minio.storage.svc:9000", False),
        ("http://minio.storage.svc.cluster.local:9000", False),
        ("http://host.docker.internal:9000", False),
    ],
)
def test_plain_http_is_refused_outside_a_private_network(invite, address, is_refused):
    template = {"store": {"publicEndpoint": address}}
    status, _, err = invite("north", template=template)
    assert (status, "publicEndpoint" in err) == (2 * is_refused, is_refused)
    assert invite("north", "--insecure", template=template)[0] == 0


@pytest.mark.parametrize(
    ("arguments", "changes", "named"),
    [
        (["west"], {}, "- name: west"),
        (["north"], {"members": None}, "spec.members"),
        (["north"], {"pointer": None}, "spec.pointer"),
        (["north", "--hours", "nan"], {}, "--hours"),
        (["north", "--hours", "169"], {}, "169"),
        (["north", "-o", "."], {}, "regular file"),
        (["north", "-o", "series.yaml"], {}, "series.yaml"),
    ],
)
def test_invalid_request_issues_nothing(invite, bucket, tmp_path, arguments, changes, named):
    status, _, err = invite(*arguments, **changes)
    assert status == 2
    assert named in " ".join(err.split())
    assert list(bucket.list("")) == []
    assert [one.name for one in tmp_path.iterdir()] == ["series.yaml"]


def test_errors_and_logs_hide_the_token_of_a_document(invite, bucket, caplog):
    invite("north")
    [stored] = [info for info in bucket.list("") if ".access/north/" in info.key]
    redact_signed_urls()
    logging.getLogger("urllib3.connectionpool").warning("%s", f"/{stored.key}?X-Amz-Date=1")
    for shown in (
        caplog.text,
        str(rejection_error("http://store", "b", f"write {stored.key!r}", 403, "AccessDenied")),
        str(unreachable_error("http://store", "b", f"read {stored.key!r}", "timeout")),
    ):
        assert ".access/north/" in shown
        assert stored.key[-37:-5] not in shown


@pytest.mark.parametrize(
    ("store", "endpoint", "is_warned"),
    [
        ({}, "http://127.0.0.1:9000", True),
        ({}, "http://localhost:9000", True),
        ({}, "http://[::1]:9000", True),
        ({}, "https://store.test", False),
        ({"publicEndpoint": "https://store.test"}, "http://127.0.0.1:9000", False),
        ({"endpoint": "http://localhost:8333"}, "http://127.0.0.1:9000", False),
    ],
)
def test_port_forward_causes_a_warning(invite, store, endpoint, is_warned):
    template = {"store": {"endpoint": "http://minio.storage.svc:9000"} | store}
    status, out, _ = invite("north", "--endpoint", endpoint, "--json", template=template)
    warnings = {row["code"]: row["message"] for row in json.loads(out)["warnings"]}
    assert (status, "LocalInvitation" in warnings) == (0, is_warned)
    if is_warned:
        assert endpoint in warnings["LocalInvitation"]
        assert "publicEndpoint" in warnings["LocalInvitation"]


def test_all_writes_a_file_per_member_and_warns_once(invite, bucket, tmp_path):
    bucket.store.credentials = Credentials("temporary", "secret", "token")
    (tmp_path / "out").mkdir()
    status, out, _ = invite("--all", "-o", "out", "--json")
    result = json.loads(out)
    assert (status, len(result["warnings"])) == (0, 1)
    files = {entry["member"]: entry["file"] for entry in result["invitations"]}
    assert files == {"north": "out/north.json", "south": "out/south.json"}
    for member, file in files.items():
        assert fetch(tmp_path / file).invitation.member == member


@pytest.mark.parametrize(
    ("arguments", "named"),
    [("", "--all"), ("north --all", "--all"), ("--all -o a.json", "a.json"), ("--all", "south")],
)
def test_mistaken_use_of_all_invites_nobody(invite, bucket, tmp_path, arguments, named):
    (tmp_path / "south.json").symlink_to("series.yaml")
    status, _, err = invite(*arguments.split())
    assert (status, list(bucket.list(""))) == (2, [])
    assert named in err


def test_all_names_every_member_whose_signal_was_not_written(invite, bucket):
    def fail_signal(operation, key):
        if key.endswith(".invited.json"):
            raise StoreUnreachable("connection reset")

    bucket.store.before = fail_signal
    status, out, _ = invite("--all", "--json")
    warnings = str(json.loads(out)["warnings"])
    assert status == 0
    assert "north" in warnings
    assert "south" in warnings


@pytest.mark.parametrize("arguments", ["south", "--all"])
def test_unrelated_file_is_kept_and_nobody_is_invited(invite, bucket, tmp_path, arguments):
    file = tmp_path / "south.json"
    file.write_text('{"version": 1, "patients": 12}')
    status, _, err = invite(arguments)
    assert (status, list(bucket.list(""))) == (2, [])
    assert "south.json" in err
    assert json.loads(file.read_text())["patients"] == 12
    file.unlink()
    assert (invite(arguments)[0], invite(arguments)[0]) == (0, 0)
