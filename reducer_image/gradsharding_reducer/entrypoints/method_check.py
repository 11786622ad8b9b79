"""Respond to a series that asks whether this reducer can run a user's function."""

from gradsharding_reducer.custom.check_documents import CheckResult, read_check_request
from gradsharding_reducer.custom.declaration import MethodError, MethodUnavailable
from gradsharding_reducer.custom.mixing import check_before_training


def check_method(request: bytes) -> CheckResult:
    """Load the function, and call it on made-up data. Raises ContractError."""
    function = read_check_request(request)
    try:
        check_before_training(function)
    except MethodUnavailable as error:
        return CheckResult(is_available=False, error=str(error))
    except MethodError as error:
        return CheckResult(error=str(error))
    return CheckResult()
