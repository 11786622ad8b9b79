"""The commands of "Back up and restore" and "Rotate keys", in the middle of a round."""

import os
from contextlib import ExitStack

import pytest
import urllib3
from e2e.conftest import root_keys
from e2e.kind.minio.users import Users
from support.e2e.administered import AdministeredSeries
from support.e2e.namespace import Namespace
from support.e2e.waiting import wait_for
from support.member_scenario import PATIENCE

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.timeout(600),
    pytest.mark.skipif("MINIO_ENDPOINT" not in os.environ, reason="needs MinIO's users"),
    pytest.mark.parametrize("is_secure", [False, True], ids=["plain", "secure"]),
]

BACKUP = "backup.md"
KEYS = "rotate-keys.md"


@pytest.fixture
def users(federation):
    made = Users(federation, root_keys())
    yield made
    made.revoke_all()


@pytest.fixture
def series(api, federation, users, start_operator, tmp_path):
    with ExitStack() as stack:
        namespace = Namespace(api, users.issue("first"), "guides")
        stack.callback(namespace.remove)

        def start(**settings):
            operator = start_operator(namespace, **settings)
            stack.callback(operator.stop)
            return operator

        made = AdministeredSeries(namespace, start, federation, tmp_path)
        stack.callback(made.stop)
        yield made


def works(url):
    return urllib3.request("GET", url).status == 200


def switch_keys(series, keys):
    series.follow(KEYS, "Switch to new keys", ACCESS_KEY=keys[0], SECRET_KEY=keys[1])


def wait_until_site_uses(series, site, access_key):
    def has_switched():
        return series.follow(KEYS, "Revoke the old keys", site) == f"Credential={access_key}\n"

    wait_for(f"the new key at {site.name}", has_switched, PATIENCE, every=0.5)


def test_rotation_and_restore_change_no_tensor(series, users, is_secure):
    series.start(is_secure)
    north, south, _ = series.sites

    series.reach_middle_of(1)
    old_url = north.invitation["url"]
    keys = users.issue("second")
    switch_keys(series, keys)
    for site in series.sites:
        wait_until_site_uses(series, site, keys[0])
    users.revoke("first")
    assert not works(old_url)
    series.release(1)

    series.reach_middle_of(2)
    series.follow(BACKUP, "Back up")
    series.runner.kill()
    series.follow(BACKUP, "Retire the original")
    # The emptied namespace stands for the new cluster.
    series.namespace.kubectl("delete", "secrets,ksvc", "--all")
    assert series.namespace.kubectl("get", "aggseries,agground", "-o", "name").stdout == ""
    series.deliver(south, 2)
    series.runner.start()
    series.follow(BACKUP, "Restore")
    series.release(2)

    series.assert_ends_undisturbed()
    for site in series.sites:
        assert works(series.invitation_of(site).url)
        assert "no longer work" not in site.log


@pytest.mark.soak
def test_sites_continue_after_the_secret_key_is_revoked(series, users, is_secure):
    series.start(is_secure)
    series.reach_middle_of(1)
    keys = users.issue("first")
    series.release(1)
    for site in series.sites:
        site.wait_for("the rejection", lambda site=site: "no longer work" in site.log)
    series.wait_until_status_has("SignatureDoesNotMatch")

    switch_keys(series, keys)
    for site in series.sites:
        site.wait_for("a new invitation", lambda site=site: works(series.invitation_of(site).url))
        series.follow(KEYS, "If the old keys are gone", site)
    series.release(2)
    series.assert_ends_undisturbed()
