"""What a round does about each error of Lambda's Invoke."""

import json

import botocore.session
import pytest
from botocore.exceptions import ClientError, ConnectionClosedError, EndpointConnectionError
from support.inline_platform import InlinePlatform
from support.lambda_platform import CONFIGURATION, FUNCTION, TASK
from support.memory_store import MemoryStore
from support.round_kit import assert_mean, make_round, run, spec, tensors, upload

from gradsharding._coordinator.platforms.aws_lambda.errors import (
    map_client_error,
    unreachable_error,
)
from gradsharding._coordinator.platforms.aws_lambda.platform import LambdaPlatform
from gradsharding._coordinator.platforms.base import FunctionFailed, Unreachable
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason

ABOUT_THE_REQUEST = {
    "DurableExecutionAlreadyStartedException",
    "InvalidParameterValueException",
    "InvalidRequestContentException",
    "UnsupportedMediaTypeException",
}


def classify(code, status, message="5ec3e7"):
    response = {
        "Error": {"Code": code, "Message": message},
        "ResponseMetadata": {"HTTPStatusCode": status},
    }
    error = ClientError(response, "Invoke")
    permanent = map_client_error(error, "reducer", None, "lambda:InvokeFunction", "operator.json")
    return permanent or unreachable_error(error)


@pytest.fixture(scope="module")
def ends():
    """Map each error in botocore's model to the exception that the platform raises."""
    invoke = botocore.session.get_session().get_service_model("lambda").operation_model("Invoke")
    return {
        shape.name: classify(shape.name, shape.metadata["error"]["httpStatusCode"])
        for shape in invoke.error_shapes
    }


def test_only_errors_about_the_request_cost_an_attempt(ends):
    """If a newer botocore fails this test, add its error to ``errors.py``."""
    counted = {code for code, end in ends.items() if isinstance(end, FunctionFailed)}
    assert counted == ABOUT_THE_REQUEST


def test_only_a_fault_of_lambda_itself_is_left_unexplained(ends):
    unexplained = {
        code for code, end in ends.items() if isinstance(end, Unreachable) and not end.prepare_anew
    }
    assert unexplained == {"ServiceException"}


def test_no_message_quotes_the_response(ends):
    assert not [code for code, end in ends.items() if "5ec3e7" in str(end)]


@pytest.mark.parametrize(
    ("code", "subject"),
    [
        ("KMSDisabledException", "KMS key"),
        ("InvalidSubnetIDException", "subnets"),
        ("CodeArtifactUserFailedException", "image"),
    ],
)
def test_broken_function_fails_with_a_remedy(ends, code, subject):
    failure = ends[code]
    assert isinstance(failure, RoundFailed)
    assert failure.reason is Reason.FUNCTION_NOT_READY
    assert code in failure.message
    assert subject in failure.message


def test_permission_that_may_be_new_is_awaited_with_a_remedy(ends):
    end = ends["KMSAccessDeniedException"]
    assert isinstance(end, Unreachable)
    assert "role" in end.detail


def test_unusable_role_is_not_blamed_on_the_caller():
    message = "The role defined for the function cannot be assumed by Lambda."
    failure = classify("AccessDeniedException", 403, message)
    assert failure.reason is Reason.FUNCTION_NOT_READY
    assert "lambda.amazonaws.com" in failure.message


class InactiveFunction(InlinePlatform):
    """Asks the scripted Lambda before each invocation, and then runs the reducer itself."""

    def __init__(self, origin, fake, rejections):
        super().__init__(origin)
        self._lambda = LambdaPlatform("gradsharding-reducer")
        self._fake = fake
        self._rejections = rejections
        self._accepted = fake.response
        fake.configuration = (200, json.dumps(CONFIGURATION | {"State": "Inactive"}).encode(), {})
        fake.response = (409, b"{}", {"x-amzn-ErrorType": "CodeArtifactUserPendingException"})

    async def prepare(self, function):
        await self._lambda.prepare(FUNCTION)

    async def invoke(self, task, attempt):
        if attempt > self._rejections:
            self._fake.response = self._accepted
        await self._lambda.invoke(TASK, attempt)
        return await super().invoke(task, attempt)

    async def release(self):
        await self._lambda.release()


def test_round_outlasts_the_reactivation_of_its_function(fake):
    wanted = spec(function_shards=1, function_backoffLimit=1)
    updates = [(tensors(seed), 10) for seed in range(2)]
    with MemoryStore() as store:
        bucket = store.bucket("federation")
        for number, (values, examples) in enumerate(updates):
            upload(bucket, f"{number}.safetensors", values, examples)
        platform = InactiveFunction(store.origin, fake, rejections=4)
        finished = run(make_round(bucket, wait=False, spec=wanted), platform)
        assert finished.succeeded, finished
        assert_mean(bucket, updates)
    outcomes = [attempt["outcome"] for attempt in finished.document["attempts"]]
    assert outcomes == [*["Unreachable"] * 4, "Done"]


def test_only_a_rejection_shows_that_no_function_has_started(ends):
    assert ends["ResourceNotReadyException"].is_refused
    assert not ends["ServiceException"].is_refused
    assert unreachable_error(EndpointConnectionError(endpoint_url="")).is_refused
    assert not unreachable_error(ConnectionClosedError(endpoint_url="")).is_refused
