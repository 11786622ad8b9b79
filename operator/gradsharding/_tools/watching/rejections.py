"""Validate the updates of the collecting round as its runner does. Writes nothing.

The runner records rejections only in the members' access documents, which hold secrets and which
members with credentials do not have.
"""

from dataclasses import replace

from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._coordinator.rounds.reading.base_model import BaseInputs, read_base_inputs
from gradsharding._shared.documents.keys import prefix_of
from gradsharding._tools.reports.report import SeriesReport
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.members import Member
from gradsharding.api.pointer import Pointer
from gradsharding.api.series import SeriesSpec
from gradsharding.api.spec import RoundSpec
from gradsharding.errors import RoundFailed, StoreRefused, TooManyObjects
from gradsharding.formats.names import member_of


class RejectionReader:
    """Follows one round after another. It reads each version of an update's header once."""

    def __init__(self, runtime: Runtime) -> None:
        self._runtime = runtime
        self._spec: RoundSpec | None = None
        self._collector: Collector | None = None
        self._base: BaseInputs | None = None

    def read(
        self, series: SeriesSpec, report: SeriesReport, pointer: Pointer | None
    ) -> dict[str, str]:
        """Return the cause for each member that has only rejected updates. Raises StoreError."""
        current = report.latest
        delivered = [name for name, client in current.clients.items() if client.status == "Waiting"]
        is_collecting = pointer is None or pointer.collects(current.round)
        if series.members is None or not delivered or not is_collecting:
            return {}
        before = None if report.model is None else series.round_of(report.model)
        members = tuple(map(Member, current.members))  # its sample may differ from a new draw
        try:
            causes = self._collect(replace(series.round(current.round, before), members=members))
        except RoundFailed, StoreRefused, TooManyObjects:
            return {}  # a watcher may not be allowed to read updates, and the runner reports the rest
        return {name: causes[name] for name in delivered if name in causes}

    def _collect(self, spec: RoundSpec) -> dict[str, str]:
        updates, output = self._runtime.buckets(spec)
        if self._collector is None or spec != self._spec:
            self._collector = Collector.of(updates, spec, self._runtime.tuning.max_listed, output)
            self._spec = spec
            self._base = None
        self._base = read_base_inputs(output, spec, self._base)
        layout = self._base.layout if self._base else None
        opened = self._base.opened if self._base else None
        collected = self._collector.collect(layout, spec.members, base=opened)
        assert collected.attendance is not None
        prefixes = (*collected.lateness, spec.updates.prefix)
        causes = {
            member_of(rejection.key, prefix_of(rejection.key, prefixes)): rejection.reason
            for rejection in collected.rejected
        }
        return {name: causes[name] for name in collected.attendance.awaited if name in causes}
