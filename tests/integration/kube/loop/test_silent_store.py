"""A store accepts connections, but stops responding."""

import threading
import time

from support.invitation_secrets import empty_secret, with_secrets
from support.kubernetes_mock import NAMESPACE
from support.member_series import UPDATES
from support.operator_series import Training
from support.strict_s3.messages import error
from support.strict_s3.served_memory import ServedMemory

from gradsharding._coordinator.rounds.state.timing import Timing
from gradsharding._shared.store.s3.s3_bucket import S3Bucket
from gradsharding.kube.runtime.timing import OperatorTiming
from gradsharding.kube.wiring import RETRY_POLICY


class FreezableStore(ServedMemory):
    def __init__(self, store):
        self.responds = threading.Event()
        self.responds.set()
        super().__init__(store)

    def _serve(self, request, stack):
        self.responds.wait()
        if not request.bucket:  # the probe of the store's reachability
            return error(403, "AccessDenied", "")
        return super()._serve(request, stack)

    def connect(self, spec, name, keys, _ca_pem, _check_host):
        return S3Bucket.connect(
            self.endpoint, name, spec.store.region, keys, retry_policy=RETRY_POLICY, proxies={}
        )


def test_series_reports_a_silent_socket_and_recovers(world):
    """With the default intervals and timeouts. Prints the delays."""
    # Real timeouts and backoffs would leave a busy machine too little of the usual limit.
    world.cluster.wait_seconds = 180
    training = Training(world)
    for name in "12":
        world.cluster.create("secrets", NAMESPACE, empty_secret(f"for-{name}"))
    training.apply(members=with_secrets("12"), template={"updates": UPDATES})
    with FreezableStore(world.store) as store:
        wiring = {"bucket": store.connect, "round_timing": Timing()}
        operator = world.operator(timing=OperatorTiming(), wiring=wiring)
        world.cluster.wait(lambda: training.get().get("status", {}).get("awaited"), "the round")
        store.responds.clear()
        frozen = time.monotonic()
        try:
            world.wait_for("Succeeded", reason="StoreUnreachable", name="digits-1")
            print(f"round: {time.monotonic() - frozen:.1f} s")
            assert store.endpoint in training.until("StoreUnreachable")["message"]
            print(f"series: {time.monotonic() - frozen:.1f} s")
        finally:
            store.responds.set()
        training.until_round(1, "Collecting")
        operator.stop()
    assert training.created() == ["digits-1"]
