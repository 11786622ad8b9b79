"""The real operator keeps invitations in Secrets. ``kube/invitations`` tests when it writes them."""

import json
import logging
from dataclasses import replace

import kmock
import pytest
from support.invitation_secrets import KEY, TYPE, empty_secret, invitation_in, with_secrets
from support.kubernetes_mock import NAMESPACE, ROUNDS, SERIES
from support.member_series import UPDATES, access_document, invite, members
from support.operator_series import FEDAVG, Training
from support.operators import FAST

from gradsharding._coordinator.series.access import MemberServices
from gradsharding._shared.store.checks.shielding import Shielding
from gradsharding.api.series import parse_series
from gradsharding.kube.invitations.shielding import INSECURE
from gradsharding.kube.series.owned_rounds import RESOURCE_FIELDS

UNUSABLE = "InvitationSecretUnusable"


@pytest.fixture
def training(world, eager):
    return Training(world)


def apply(training, names, **spec):
    return training.apply(members=with_secrets(names), template={"updates": UPDATES}, **spec)


def create_secrets(world, names):
    for name in names:
        world.cluster.create("secrets", NAMESPACE, empty_secret(f"for-{name}"))


def held(world, name):
    return invitation_in(world.cluster.get("secrets", NAMESPACE, f"for-{name}"))


def until_filled(world, name):
    return world.cluster.wait(lambda: held(world, name), f"the invitation of {name}")


def warnings(training):
    rows = training.get().get("status", {}).get("warnings", ())
    return {row["code"]: row["message"] for row in rows}


def until_warned(training, text):
    training.world.cluster.wait(lambda: text in warnings(training).get(UNUSABLE, ""), text)


def test_rounds_cause_no_request_for_secrets_and_no_further_check(world, training):
    folders = []

    def check(_bucket, folder, _endpoint):
        folders.append(folder)
        return Shielding("no policy")

    create_secrets(world, "12")
    training.send(1, 2)
    apply(training, "12", rounds=2)
    world.operator(wiring={"check_shielding": check}, timing=replace(FAST, secret_age=3600))
    training.until("Finished")
    assert held(world, "1").token in access_document(world.bucket, "1")["url"]
    requests = [request for request in world.cluster.api.history if request.name == "for-1"]
    assert [request.method.value for request in requests] == ["GET", "PATCH"]
    assert world.get("digits-2")["spec"]["members"] == members("12")
    assert folders == ["digits/1/model.safetensors.doctor/"]
    assert warnings(training) == {"MembersNotShielded": "no policy"}
    assert training.events("MembersNotShielded") == [("Warning", "no policy")]

    training.patch(members=members("12"))
    world.cluster.wait(lambda: not warnings(training), "the end of the warning")


@pytest.mark.parametrize("fault", ["no policy", "unencrypted"])
def test_insecure_store_gets_no_first_invitation_unless_it_is_accepted(world, training, fault):
    def annotate(value):
        patch = {"metadata": {"annotations": {INSECURE: value}}}
        world.cluster.patch(SERIES, NAMESPACE, "digits", patch)

    create_secrets(world, "12")
    store = {"publicEndpoint": "http://store.test"} if fault == "unencrypted" else {}
    template = {"updates": UPDATES, "store": FEDAVG["store"] | store}
    training.apply(members=with_secrets("1"), template=template, suspend=True)
    shielding = Shielding() if store else Shielding(fault, is_proven=True)
    world.operator(wiring={"check_shielding": lambda *_: shielding})
    until_warned(training, fault)
    assert INSECURE in warnings(training)[UNUSABLE]
    assert held(world, "1") is None

    annotate("true")
    first = until_filled(world, "1")
    annotate(None)
    training.patch(members=with_secrets("12"))
    until_warned(training, "for-2")
    assert held(world, "2") is None

    spec = parse_series({key: training.get()[key] for key in RESOURCE_FIELDS})
    MemberServices(spec, *(world.bucket,) * 3).invite("1", 3600, replaces=True)
    training.patch(rounds=7)  # a suspended series would take 30 s to notice
    world.cluster.wait(lambda: held(world, "1").token != first.token, "the replacement")


def test_series_without_secret_names_is_not_checked(world, training):
    calls = []
    training.apply(members=members("12"), template={"updates": UPDATES}, suspend=True)
    world.operator(wiring={"check_shielding": lambda *arguments: calls.append(arguments)})
    training.until("Suspended")
    assert calls == []


@pytest.mark.parametrize(
    ("reason", "spec"),
    [("ModelMissing", {"initialModel": {"key": "later.safetensors"}}), ("Finished", {})],
)
def test_missing_secret_is_reported_until_it_is_created(world, training, reason, spec):
    create_secrets(world, "2")
    training.send(1)
    apply(training, "12", rounds=1, **spec)
    world.operator()
    training.until(reason)
    until_filled(world, "2")
    [(kind, message)] = training.events(UNUSABLE)
    assert (kind, warnings(training)[UNUSABLE]) == ("Warning", message)
    assert "for-1" in message
    assert f"--type={TYPE}" in message

    create_secrets(world, "1")
    until_filled(world, "1")
    world.cluster.wait(lambda: not warnings(training), "the end of the warning")
    assert training.succeeded()["reason"] == reason


def test_polls_renew_the_secret_of_a_suspended_series(world, training):
    create_secrets(world, "1")
    invite(world.bucket, apply(training, "1", suspend=True), "1", lifetime=4)
    world.operator()
    training.until("Suspended")
    first = until_filled(world, "1")
    world.cluster.wait(lambda: held(world, "1").expires > first.expires, "a renewal")
    assert held(world, "1").token == first.token


def test_member_that_is_removed_during_a_reconciliation_gets_no_invitation(world, training):
    def remove_member(operation, key):
        if operation == "put_new" and ".access/1/" in key:
            training.patch(members=with_secrets("2"))

    create_secrets(world, "12")
    apply(training, "12", suspend=True)
    world.operator(on_operation=remove_member)
    training.until("Suspended")
    until_filled(world, "2")
    assert held(world, "1") is None
    assert access_document(world.bucket, "1")["revoked"] == "removed"


def test_no_invitation_leaks_even_if_errors_quote_the_patch(world, training, caplog):
    caplog.set_level(logging.DEBUG)
    statuses = [403, 422]
    contents = set()

    def reject(request):
        if request.resource.plural == "secrets":
            contents.add(request.data["data"][KEY])
            for status in statuses[:1]:
                raise kmock.KubernetesError(status, "Rejected", json.dumps(request.data))

    world.cluster.before_write = reject
    create_secrets(world, "1")
    apply(training, "1", suspend=True)
    operator = world.operator()
    for text in ("rbac.invitationSecrets", "HTTP 422"):
        until_warned(training, text)
        statuses.pop(0)
    invitation = until_filled(world, "1")
    training.events(UNUSABLE, 2)
    world.cluster.wait(lambda: UNUSABLE not in warnings(training), "the end of the warning")

    public = (SERIES, ROUNDS, "events")
    objects = [body for _, plural, _, body in world.cluster.events if plural in public]
    metadata = world.cluster.get("secrets", NAMESPACE, "for-1")["metadata"]
    shown = json.dumps([objects, metadata]) + caplog.text + operator.get("/metrics")[1]
    assert "for-1" in caplog.text
    # Messages are truncated, so look for the start of the content.
    for secret in (invitation.token, "signature=", *(content[:24] for content in contents)):
        assert secret not in shown
