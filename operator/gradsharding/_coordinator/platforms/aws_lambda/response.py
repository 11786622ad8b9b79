"""Parse a Lambda response into a result or an invocation error. No I/O.

Error payloads: https://docs.aws.amazon.com/lambda/latest/dg/runtimes-api.html
The REPORT line: https://docs.aws.amazon.com/lambda/latest/dg/python-logging.html
"""

import base64
import binascii
import json
import re
from dataclasses import dataclass, replace

from gradsharding._coordinator.platforms.base import (
    DiskFailed,
    FunctionFailed,
    InvocationError,
    OutOfMemory,
    StoreFailed,
    TimedOut,
)
from gradsharding_reducer.invocation.failures import DiskFailure, StoreFailure
from gradsharding_reducer.task import ContractError, ReduceResult, Runtime

TAIL_BYTES = 4096
"""Lambda returns the last 4 KB of an invocation's log."""

_URL = re.compile(r"\b[a-z][a-z0-9+.-]*://\S+", re.IGNORECASE)
_SIGNED = re.compile(r"\S*X-Amz-\S*", re.IGNORECASE)
"""Matches the remainder of a signed URL in a truncated log."""

_PLATFORM_LINE = re.compile(
    r"(INIT_START|START RequestId|END RequestId|REPORT RequestId|XRAY TraceId)\b|\s*$"
)
_DETAIL = 1200
"""The maximum length of an error detail, since attempts are stored in the manifest."""


@dataclass(frozen=True, slots=True)
class Report:
    """Lambda's measurements of one invocation. Unreported values are 0."""

    billed_ms: int = 0
    memory_mb: int = 0
    max_memory_mb: int = 0


@dataclass(frozen=True, slots=True)
class InvokeResponse:
    """A response with status 200, its X-Amz-Function-Error header and the end of its log."""

    payload: bytes
    function_error: str | None
    tail: str
    request_id: str


def read_tail(encoded: object) -> str:
    """Decode the base64 log header. A truncated log loses its first line, maybe half a URL."""
    try:
        raw = base64.b64decode(str(encoded or ""))
    except binascii.Error, ValueError:
        return ""
    text = raw.decode(errors="replace")
    return text.partition("\n")[2] if len(raw) >= TAIL_BYTES else text


def read_report(tail: str) -> Report:
    """Parse the last REPORT entry of a text or JSON log."""

    def last(text: str, field: str) -> int:
        found = re.findall(rf'(?:{text}: |"{field}":\s*)([0-9]{{1,15}})', tail)
        return int(found[-1]) if found else 0

    return Report(
        last("Billed Duration", "billedDurationMs"),
        last(r"\tMemory Size", "memorySizeMB"),
        last("Max Memory Used", "maxMemoryUsedMB"),
    )


def without_urls(text: str) -> str:
    """Redact URLs and fragments of signed URLs.

    The text is truncated first, because these patterns could take days on a long run of non-spaces.
    """
    return _SIGNED.sub("[removed]", _URL.sub("[URL removed]", text[:TAIL_BYTES]))


def parse_response(response: InvokeResponse, memory_mb: int) -> ReduceResult:
    """Return the invocation's result. Raises OutOfMemory, TimedOut or FunctionFailed."""
    report = read_report(response.tail)
    try:
        result = _result(response, report, memory_mb)
    except InvocationError as error:
        error.billed_ms = report.billed_ms
        raise
    return replace(
        result,
        runtime=Runtime("lambda", response.request_id, f"Lambda, {memory_mb} MB", report.billed_ms),
    )


def successful_payload(response: InvokeResponse, memory_mb: int) -> bytes:
    """Return the handler's unparsed result. Raises OutOfMemory, TimedOut or FunctionFailed."""
    if response.function_error:
        raise _failed(response, read_report(response.tail), memory_mb)
    return response.payload


def task_rejection(response: InvokeResponse) -> str:
    """Return the reducer's message if it rejected the task as invalid, or an empty string."""
    kind, message = _error(response.payload) if response.function_error else ("", "")
    return without_urls(message) if kind == ContractError.__name__ else ""


def _result(response: InvokeResponse, report: Report, memory_mb: int) -> ReduceResult:
    if response.function_error:
        raise _failed(response, report, memory_mb)
    try:
        return ReduceResult.from_json(response.payload)
    except ContractError as error:
        detail = f"invalid response from the function: {without_urls(str(error))[:_DETAIL]}"
        raise FunctionFailed(detail, response.request_id) from None


def _failed(response: InvokeResponse, report: Report, memory_mb: int) -> InvocationError:
    kind, message = _error(response.payload)
    if kind == StoreFailure.__name__:  # the log would only repeat the message
        return StoreFailed(without_urls(message)[:_DETAIL], response.request_id)
    if kind == DiskFailure.__name__:
        return DiskFailed(without_urls(message)[:_DETAIL], response.request_id)
    detail = _detail(kind, message, response.tail)
    full = report.max_memory_mb >= report.memory_mb > 0
    killed = "signal: killed" in message or ("without providing a reason" in message and full)
    if kind in ("Runtime.OutOfMemory", "MemoryError") or (kind == "Runtime.ExitError" and killed):
        detail = f"exceeded the memory limit of {memory_mb} MB: {detail}"
        return OutOfMemory(detail, response.request_id, memory_cap=f"Lambda, {memory_mb} MB")
    if kind.startswith("Sandbox.Timed") or "Task timed out after" in message:
        return TimedOut(detail, response.request_id)
    return FunctionFailed(detail, response.request_id)


def _error(payload: bytes) -> tuple[str, str]:
    """Extract the type and message of an error payload, tolerating any content."""
    try:
        document = json.loads(payload)
    except ValueError, RecursionError:
        return "", payload[:_DETAIL].decode(errors="replace")
    if not isinstance(document, dict):
        return "", ""
    return str(document.get("errorType") or ""), str(document.get("errorMessage") or "")


def _detail(kind: str, message: str, tail: str) -> str:
    """Join the error and the last lines of the function's log into one line without URLs."""
    lines = [line.strip() for line in tail.splitlines() if not _PLATFORM_LINE.match(line)]
    error = without_urls(
        ": ".join(part for part in (kind, message) if part) or "the function reported no reason"
    )
    log = without_urls(" | ".join(lines))
    room = max(0, _DETAIL - len(error))
    return error[:_DETAIL] + (f" (log: {log[-room:]})" if log and room else "")
