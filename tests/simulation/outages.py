"""Faults of the store or the network that last for a time, and that only some parties may meet."""

import re
from dataclasses import dataclass
from enum import Enum

from simulation.features import BUCKET

from gradsharding._shared.store.wire.error_mapping import rejection_error, unreachable_error

RUNNERS = "runners"
SITES = "sites"
FUNCTIONS = "functions"
EVERYONE = (RUNNERS, SITES, FUNCTIONS)

STORING = {
    "put",
    "put_new",
    "put_over",
    "put_part",
    "create_upload",
    "complete_upload",
    "PUT",
    "POST",
}
DELETING = {"delete", "abort_upload"}
UPDATES_PREFIX = re.compile(r"(\d+)/updates/")


class Fault(Enum):
    DOWN = "down"
    HANG = "hang"
    FULL = "full"
    NEARLY_FULL = "nearly full"
    """The store takes small documents, but neither updates nor parts."""
    READ_ONLY = "read-only"


RESPONSES = {
    Fault.DOWN: (503, "ServiceUnavailable"),
    Fault.HANG: (504, "GatewayTimeout"),
    Fault.FULL: (507, "XMinioStorageFull"),
    Fault.NEARLY_FULL: (507, "XMinioStorageFull"),
    Fault.READ_ONLY: (405, "MethodNotAllowed"),
}

RUNNER_PATIENCE = {Fault.DOWN: 6.0, Fault.HANG: 306.0}
"""The seconds for which ``COORDINATOR_POLICY`` repeats a request. A memory bucket has no retries."""


@dataclass(frozen=True)
class Outage:
    fault: Fault
    parties: tuple
    end: float

    def affects(self, operation, key):
        match self.fault:
            case Fault.FULL:
                return operation in STORING
            case Fault.NEARLY_FULL:
                return _is_large_write(operation, key)
            case Fault.READ_ONLY:
                return operation in STORING | DELETING
        return True


def _is_large_write(operation, key):
    is_large = operation == "put_part" or key.endswith(".safetensors")
    return is_large and operation in ("put", "put_part", "PUT")


class Outages:
    def __init__(self, scheduler, origin, ledger):
        self.quota = None
        """The number of usable updates per round that fill the updates' bucket. It never passes."""
        self._ledger = ledger
        self._scheduler = scheduler
        self._origin = origin
        self.history = []

    def begin(self, fault, seconds, parties=EVERYONE):
        """Start an outage. A party is one of ``EVERYONE``, or the name of a runner or a site."""
        scheduler = self._scheduler
        scheduler.log(f"OUTAGE {fault.value} for {seconds:g} s: {', '.join(parties)}")
        scheduler.disturb(seconds)
        self.history.append(Outage(fault, tuple(parties), scheduler.now + seconds))

    @property
    def seconds_left(self):
        return max([0.0, *(outage.end - self._scheduler.now for outage in self.history)])

    def find(self, names, operation, key):
        """Return the outage that a party with these names meets in a request, or None."""
        for outage in self.history:
            is_met = self._scheduler.now < outage.end and not set(names).isdisjoint(outage.parties)
            if is_met and outage.affects(operation, key):
                return outage
        return None

    def endure(self, names, operation, key, patience):
        """Wait out each fault for its seconds of ``patience``, and return one that lasts longer."""
        scheduler = self._scheduler
        while outage := self.find(names, operation, key):
            if outage.fault in patience:
                scheduler.wait(min(patience[outage.fault], outage.end - scheduler.now))
            if scheduler.now < outage.end:
                scheduler.log(f"{outage.fault.value}: {operation} {key}")
                return outage.fault
        if self._exceeds_quota(operation, key):
            scheduler.log(f"over the quota: {operation} {key}")
            return Fault.NEARLY_FULL
        return None

    def _exceeds_quota(self, operation, key):
        prefix = UPDATES_PREFIX.match(key)
        if self.quota is None or prefix is None or not _is_large_write(operation, key):
            return False
        has_survivors = f"{prefix[0]}.secure/update.json" in self._ledger.objects
        if operation == "put_part" and has_survivors:
            return False  # a secure round now probes with the size of a message, which still fits
        return len(self._ledger.stored_updates(int(prefix[1]))) >= self.quota

    def check_runner(self, name, operation, key):
        """Raise the error that an S3 bucket would raise for a runner's request."""
        fault = self.endure((RUNNERS, name), operation, key, RUNNER_PATIENCE)
        if fault is None:
            return
        action = f"{'write' if operation in STORING else operation} {key!r}"
        if fault in RUNNER_PATIENCE:
            read_key = key if operation == "read" else ""
            raise unreachable_error(self._origin, BUCKET, action, fault.value, key=read_key)
        raise rejection_error(self._origin, BUCKET, action, *RESPONSES[fault])
