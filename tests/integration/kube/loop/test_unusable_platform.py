"""The operator neither opens nor skips a round of a series while Knative is missing."""

from support.inline_platform import InlinePlatform
from support.knative_platform import Api, refusal
from support.operator_series import Training
from support.series_kit import POINTER

from gradsharding._coordinator.platforms.knative.functions import KnativeFunctions
from gradsharding._coordinator.platforms.knative.platform import KnativePlatform
from gradsharding._coordinator.platforms.knative.service import PodSettings


def test_series_waits_for_knative_before_and_after_sites_train(world):
    is_installed = False

    def refuse(_verb, _manifest):
        if not is_installed:
            raise refusal(404, "the server could not find the requested resource")

    api = Api()
    api.refuse = refuse
    knative = KnativePlatform(KnativeFunctions(api, None, PodSettings("image")), "ns", {})

    class Checked(InlinePlatform):
        check_usable = prepare = knative.check_usable

    def platform(*_):
        return Checked(world.operators[-1].store.origin)

    world.operator(wiring={"choose_platform": lambda *_: platform})
    training = Training(world)
    training.apply(rounds=1, onRoundFailure="Skip")
    assert training.until("RuntimeUnavailable")["status"] == "Unknown"
    assert training.created() == []
    assert world.bucket.stat(POINTER) is None

    is_installed = True
    training.until_round(1, "Collecting")
    is_installed = False
    training.send(1)
    assert "digits-1" in training.until("RuntimeUnavailable")["message"]

    is_installed = True
    training.until("Finished")
    assert training.created() == ["digits-1"]
    assert set(api.calls) == {"get"}
