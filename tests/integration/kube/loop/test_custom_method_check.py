"""The operator opens no round of a series until a reducer has confirmed its custom method."""

from dataclasses import replace

from support.custom_rounds import write_method
from support.inline_platform import InlinePlatform
from support.operator_series import Training
from support.round_kit import tensors, upload
from support.series_kit import POINTER

from gradsharding._coordinator.platforms.method_check import require_passed
from gradsharding._tools.custom_methods.method_file import declare
from gradsharding_reducer.custom.check_documents import check_request
from gradsharding_reducer.custom.declaration import FILE_VARIABLE
from gradsharding_reducer.entrypoints.method_check import check_method

SOURCE = """
    def method(deltas, shares, round, *, rate=1.0):
        return rate * shares @ deltas / round
"""


def test_series_waits_for_its_method_and_checks_each_version_once(world, tmp_path, monkeypatch):
    path, function = declare(write_method(tmp_path, SOURCE), {})
    passed = []

    class Checked(InlinePlatform):
        async def check_usable(self, function):
            pass

        async def check_method(self, custom):
            require_passed(check_method(check_request(custom)).to_json(), "Add it")
            passed.append(custom.parameters)

    def platform(*_):
        return Checked(world.operators[-1].store.origin)

    def aggregation(**parameters):
        custom = replace(function, round=None, parameters=parameters).to_document()
        return {"aggregation": {"method": "Custom", "custom": custom}}

    world.operator(wiring={"choose_platform": lambda *_: platform})
    upload(world.bucket, "0.safetensors", tensors(0, 400), 10, "digits/")
    training = Training(world)
    initial = {"key": "digits/0.safetensors"}
    training.apply(rounds=3, initialModel=initial, template=aggregation(typo=1))
    assert training.until("CustomMethodUnavailable")["status"] == "Unknown"

    monkeypatch.setenv(FILE_VARIABLE, str(path))
    assert "typo" in training.until("CustomMethodFailed")["message"]
    assert training.created() == []
    assert world.bucket.stat(POINTER) is None

    training.patch(template=aggregation(typo=None, rate=0.5))
    training.send(1)
    training.until_round(2, "Collecting")
    assert passed == [{"rate": 0.5}]

    training.patch(template=aggregation(rate=0.25))
    training.until_round(2, "Collecting")
    training.send(2, 3)
    training.until("Finished")
    assert passed == [{"rate": 0.5}, {"rate": 0.25}]
