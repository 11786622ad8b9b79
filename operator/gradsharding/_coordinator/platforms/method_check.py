"""Interpret a reducer's response to the check of a user's function. No I/O."""

from gradsharding._coordinator.platforms.base import FunctionFailed, one_line
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding_reducer.custom.check_documents import CheckResult
from gradsharding_reducer.document import ContractError


def require_passed(response: bytes | str, how_to_add: str) -> None:
    """Raise RoundFailed unless the check has passed, or FunctionFailed for an invalid response.

    ``how_to_add`` tells the user how this platform's reducers get a file.
    """
    try:
        result = CheckResult.from_json(response)
    except ContractError as error:
        raise FunctionFailed(f"the function returned an invalid result: {error}") from None
    message = one_line(result.error)  # it may quote the user's exception
    if not result.is_available:
        raise RoundFailed(Reason.CUSTOM_METHOD_UNAVAILABLE, f"{message}. {how_to_add}")
    if message:
        raise RoundFailed(Reason.CUSTOM_METHOD_FAILED, message)
