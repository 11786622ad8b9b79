"""The operator fills invitation Secrets with only the permissions that its chart grants."""

import os

import pytest
import urllib3
from e2e.conftest import keys, root_keys
from support.chart import render
from support.e2e.api_recorder import ApiRecorder
from support.e2e.namespace import Namespace
from support.e2e.series import Series
from support.e2e.waiting import wait_for
from support.invitation_secrets import empty_secret, invitation_in, with_secrets

from gradsharding.kube.invitations.shielding import INSECURE

pytestmark = [pytest.mark.cluster, pytest.mark.timeout(600)]

UNUSABLE = "InvitationSecretUnusable"


@pytest.fixture
def place(api):
    made = Namespace(api, keys(), "secrets")
    yield made
    made.remove()


def grant(place, names):
    """Apply the chart's service account and Role, with these Secrets writable."""
    rbac = {"invitationSecrets": {"enabled": True, "names": names}}
    objects = render({"watchNamespaces": [place.name], "rbac": rbac}, namespace=place.name)
    items = [
        body
        for (kind, _, namespace), body in objects.items()
        if kind in ("ServiceAccount", "Role", "RoleBinding") and namespace in ("", place.name)
    ]
    place.apply({"apiVersion": "v1", "kind": "List", "items": items})


@pytest.fixture
def recorder():
    made = ApiRecorder()
    yield made
    made.close()


@pytest.fixture
def restricted_operator(place, recorder, start_operator, monkeypatch, tmp_path):
    grant(place, ["for-north"])
    token = place.kubectl("create", "token", "averager").stdout.strip()
    config = tmp_path / "kubeconfig"
    config.write_text(recorder.kubeconfig(token))
    with monkeypatch.context() as only_the_operator:
        only_the_operator.setenv("KUBECONFIG", str(config))
        operator = start_operator(place)
    yield operator
    operator.stop()


def test_secrets_are_filled_as_permitted_and_survive_apply(
    place, federation, recorder, restricted_operator
):
    def held(member):
        return invitation_in(place.api.get(f"api/v1/namespaces/{place.name}/secrets/for-{member}"))

    def warnings():
        rows = series.get().get("status", {}).get("warnings", ())
        return {row["code"]: row["message"] for row in rows}

    place.apply(empty_secret("for-north"))
    place.apply(empty_secret("for-south"))
    counts = {"updates_minCount": 2, "updates_maxCount": None}
    members = with_secrets(["north", "south"])
    series = Series(place, federation, "invited", counts, members=members, rounds=1, suspend=True)
    # The tests' store is at an IP address, without HTTPS.
    wait_for("the refusal", lambda: INSECURE in warnings().get(UNUSABLE, ""))
    assert (held("north"), held("south")) == (None, None)
    place.kubectl("annotate", "aggseries", "invited", f"{INSECURE}=true")
    wait_for("the invitation", lambda: held("north"))
    wait_for("the end of the refusal", lambda: INSECURE not in warnings()[UNUSABLE])
    reported = warnings()
    assert list(reported) == [UNUSABLE]
    assert "for-south" in reported[UNUSABLE]
    assert "rbac.invitationSecrets" in reported[UNUSABLE]
    assert held("south") is None
    north = held("north")
    assert urllib3.request("GET", north.url).json()["member"] == "north"

    grant(place, ["for-north", "for-south"])
    for flags in ((), ("--server-side",)):
        place.kubectl("apply", *flags, "-f", "-", document=empty_secret("for-north"))
        assert held("north") == north
    wait_for("the end of the warning", lambda: not warnings())
    assert held("south").member == "south"

    if "MINIO_ENDPOINT" in os.environ:  # its root user has no policy
        place.set_secret("store-credentials", root_keys())
        series.manifest["spec"]["rounds"] = 2  # an edit makes the operator look at once
        place.apply(series.manifest)
        assert "minio-policy" in wait_for("the check", warnings)["MembersNotShielded"]
        # With a slow API server, the operator writes the Secrets in several turns.
        wait_for("the new key", lambda: root_keys()[0] in held("north").url)
        assert held("north").token == north.token

        place.kubectl("annotate", "aggseries", "invited", f"{INSECURE}-")
        place.kubectl("delete", "secret", "for-south")
        place.apply(empty_secret("for-south"))
        series.manifest["spec"]["rounds"] = 3
        place.apply(series.manifest)
        wait_for("the refusal", lambda: "minio-policy" in warnings().get(UNUSABLE, ""))
        assert held("south") is None

    assert {call.verb for call in recorder.calls if call.resource == "secrets"} == {"get", "patch"}
    shown = place.kubectl("get", "aggseries,events", "-o", "json").stdout
    shown += restricted_operator.log.read_text() + restricted_operator.get("/metrics")
    assert north.token not in shown
    assert "X-Amz-Signature" not in shown
