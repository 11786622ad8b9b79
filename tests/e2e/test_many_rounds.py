"""Many simultaneous rounds are not delayed by rounds whose stores hang.

E2E_ROUNDS sets the number of rounds (default 10).
"""

import os
import time

import pytest
from minio.commonconfig import CopySource
from support.e2e.bad_stores import Endless, Full, HangsUp, Silent
from support.e2e.figures import measured
from support.e2e.s3_proxy import own_address
from support.e2e.waiting import wait_for

pytestmark = [
    pytest.mark.cluster,
    pytest.mark.soak,
    pytest.mark.timeout(900),
    pytest.mark.xdist_group("many"),
]

ROUNDS = int(os.environ.get("E2E_ROUNDS", "10"))
MANY = 50
CLIENTS, MIB = 8, 4


@pytest.fixture
def bad_stores(store):
    host = os.environ.get("E2E_PROXY_HOST") or own_address(store.endpoint)
    made = {
        "silent": Silent(host),
        "hangs-up": HangsUp(host),
        "full": Full(host),
        "endless": Endless(host),
    }
    yield made
    for each in made.values():
        each.close()


def upload(federation):
    """Upload the updates once, and copy them server-side to one prefix per round."""
    federation.upload(CLIENTS, MIB, prefix="updates/")
    minio = federation.store.minio
    for number in range(ROUNDS):
        for client in range(CLIENTS):
            source = CopySource(federation.name, f"updates/client-{client}.safetensors")
            minio.copy_object(federation.name, f"in/{number}/client-{client}.safetensors", source)


def test_stuck_rounds_do_not_block_others(rough_namespace, operators, federation, bad_stores):
    namespace, operator = rough_namespace, operators()
    upload(federation)
    stuck = [
        federation.manifest(f"stuck-{name}", f"{name}.safetensors", store_endpoint=bad.endpoint)
        for name, bad in bad_stores.items()
    ]
    good = [
        federation.manifest(
            f"good-{number}", f"out/{number}.safetensors", updates_prefix=f"in/{number}/"
        )
        for number in range(ROUNDS)
    ]
    namespace.apply({"apiVersion": "v1", "kind": "List", "items": stuck})
    wait_for(
        "the stuck rounds run", lambda: operator.metric("gradsharding_rounds_running") == len(stuck)
    )

    begun = time.monotonic()
    namespace.apply({"apiVersion": "v1", "kind": "List", "items": good})
    applied = time.monotonic() - begun
    ended = {}

    def count():
        for number in range(ROUNDS):
            if number not in ended and namespace.condition(f"good-{number}")[0] in (
                "True",
                "False",
            ):
                ended[number] = time.monotonic() - begun
        return len(ended) == ROUNDS

    wait_for("the end of all good rounds", count, 600, every=0.5)
    assert [namespace.condition(f"good-{n}")[:2] for n in range(ROUNDS)] == [
        ("True", "Succeeded")
    ] * ROUNDS
    expected = federation.expected()
    assert all(
        federation.result(f"out/{number}.safetensors") == expected for number in range(ROUNDS)
    )

    times = sorted(ended.values())
    measured(f"{ROUNDS} rounds at once, {CLIENTS} x {MIB} MiB: kubectl apply of all", applied, "s")
    measured(f"{ROUNDS} rounds at once: the first ended after", times[0], "s")
    measured(f"{ROUNDS} rounds at once: half of them ended after", times[len(times) // 2], "s")
    measured(f"{ROUNDS} rounds at once: the last ended after", times[-1], "s")
    measured(f"{ROUNDS} rounds at once: operator's RSS in the end", operator.resident_mb(), "MB")

    reasons = dict.fromkeys(bad_stores, "StoreUnreachable") | {"endless": "TooManyObjects"}
    if ROUNDS < MANY:
        del reasons["silent"]  # three tries of a minute each: too long for every run
    for name, reason in reasons.items():
        namespace.until(f"stuck-{name}", reason, 240)
    assert bad_stores["endless"].pages < 1000, "a prefix without an end is not listed to its end"
    assert operator.get("/readyz") == "ok"
    for name in bad_stores:
        namespace.kubectl("delete", "agground", f"stuck-{name}", "--wait=false")
    wait_for(
        "the stuck rounds are gone",
        lambda: operator.metric("gradsharding_rounds_running") == 0,
        120,
    )
