"""Faults that a test injects between the product and the store."""

import threading
from collections.abc import Callable
from dataclasses import dataclass, replace
from enum import Enum, auto

from support.strict_s3.messages import Request, error


class Fault(Enum):
    LOSE_RESPONSE = auto()
    """The store executes the request, and the connection closes without a response."""
    UNAVAILABLE = auto()
    """503 SlowDown. The store does not see the request."""
    INTERNAL_ERROR = auto()
    """500 InternalError. The store does not see the request."""
    FLIP_BIT = auto()
    """One bit of the request body changes in transit. Skips requests without a body."""
    COMPLETE_CONFLICT = auto()
    """409 to a CompleteMultipartUpload and to every later one for the same upload.

    Source: Amazon S3 API reference, CompleteMultipartUpload, If-None-Match.
    """
    COMPLETE_ERROR_IN_200 = auto()
    """A CompleteMultipartUpload fails after its status line was sent. A retry can succeed.

    Source: Amazon S3 API reference, CompleteMultipartUpload.
    """


@dataclass
class Injection:
    """A pending fault. ``hits`` counts the requests that it has affected."""

    fault: Fault
    when: Callable[[Request], bool]
    count: int | None
    hits: int = 0

    def matches(self, request):
        if self.hits == self.count or (self.fault is Fault.FLIP_BIT and not request.body):
            return False
        only_complete = self.fault in (Fault.COMPLETE_CONFLICT, Fault.COMPLETE_ERROR_IN_200)
        if only_complete and request.operation != "CompleteMultipartUpload":
            return False
        return self.when(request)


class Faults:
    """The injections of one front. At most one of them affects a request."""

    def __init__(self):
        self.injections = []
        self._conflicted = set()
        self._lock = threading.Lock()

    def draw(self, request):
        """Return the fault that affects this request, if any."""
        upload = request.query.get("uploadId")
        with self._lock:
            if request.operation == "CompleteMultipartUpload" and upload in self._conflicted:
                return Fault.COMPLETE_CONFLICT
            injection = next((one for one in self.injections if one.matches(request)), None)
            if injection is None:
                return None
            injection.hits += 1
            if injection.fault is Fault.COMPLETE_CONFLICT:
                self._conflicted.add(upload)
            return injection.fault


def respond(fault, request, forward):
    """Return the response to a request under this fault, which may be None."""
    if fault is Fault.UNAVAILABLE:
        return error(503, "SlowDown", "Reduce the request rate.")
    if fault is Fault.INTERNAL_ERROR:
        return error(500, "InternalError", "We encountered an internal error.")
    if fault is Fault.COMPLETE_CONFLICT:
        return error(409, "ConditionalRequestConflict", "A conflicting operation occurred.")
    if fault is Fault.COMPLETE_ERROR_IN_200:
        return error(200, "InternalError", "The upload could not be completed. Try again.")
    if fault is Fault.FLIP_BIT:
        body = bytearray(request.body)
        body[len(body) // 2] ^= 1
        request = replace(request, body=bytes(body))
    return forward(request)
