"""Run rounds, series and transfers through links, and check their results."""

from __future__ import annotations

import contextlib
import itertools
import json
import subprocess
from dataclasses import dataclass, field, replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

from harness.backend import BUCKET, ROOT
from harness.commands import environment_for
from harness.layouts import Layout
from harness.specs import round_document
from harness.updates import Workload, safetensors_header, verified_digest
from suites.tails.cases import OWN, REDUCERS, SLOW_FUNCTION
from suites.tails.link import Conditions, link

if TYPE_CHECKING:
    from suites.tails.cases import Case, Setting
    from suites.tails.link import Link
    from suites.tails.setup import Setup

_SERIES_SHARDS = 3
"""As many reducers as ``run`` starts at once on two cores, if the store has a loopback address."""


@dataclass
class Run:
    """An activity whose result has yet to be checked."""

    activity: str
    outputs: list[str]
    result: dict[str, Any] = field(default_factory=dict)


class Runs:
    """Uploads the inputs. Several threads may then run activities at once."""

    def __init__(self, setup: Setup, setting: Setting) -> None:
        self._setup = setup
        self._setting = setting
        self._bucket = setup.store.bucket(BUCKET)
        self._numbers = itertools.count()
        self._digests: dict[str, str] = {}
        self._work = _workload(setting.shards * setting.shard_mib, setting.clients, "round")
        self._work.upload_updates(self._bucket)
        self._site = _workload(setting.site_mib, 1, "site")
        self._site.upload_updates(self._bucket)
        self._file = setup.folder / "update.safetensors"
        header = safetensors_header(self._site.layout, self._site.weights[0])
        self._file.write_bytes(header + self._site.model(0).tobytes())
        self._series = _workload(_SERIES_SHARDS * setting.shard_mib, setting.clients, "series")

    def run(
        self, activity: str, case: Case | None = None, slowdown: int = 1, is_watched: bool = True
    ) -> Run:
        """Run a round or a transfer. Exits if the case's fault found no request to strike."""
        setting = self._setting
        round_trip = setting.round_trip if activity == "round" else setting.site_round_trip
        usual = Conditions(round_trip, setting.rate / slowdown)
        slow = replace(usual, rate=usual.rate / setting.slowdown)
        conditions = {OWN: usual, REDUCERS: usual, SLOW_FUNCTION: slow}
        if case is not None:
            conditions[case.party] = replace(conditions[case.party], fault=case.fault)
        with contextlib.ExitStack() as stack:
            links = {
                party: stack.enter_context(link(self._setup.store.endpoint, its))
                for party, its in conditions.items()
            }
            output, job = self._job(activity, links, case)
            result = self._execute(activity, links[OWN], job, is_watched)
        if case is not None:
            spoiled = links[case.party]
            if not (spoiled.struck if case.fault else spoiled.requests):
                raise SystemExit(f"The fault did not strike: {case.label}")
        result["bytes"] = sum(its.bytes for its in links.values())
        return Run(activity, [output], result)

    def _job(
        self, activity: str, links: dict[str, Link], case: Case | None
    ) -> tuple[str, dict[str, Any]]:
        """Return the key or file that an activity writes, and the arguments of its job."""
        key = f"out/{next(self._numbers)}.safetensors"
        if activity == "upload":
            return key, {"key": key, "file": str(self._file)}
        if activity == "download":
            file = str(self._setup.folder / key.removeprefix("out/"))
            return file, {"key": self._site.update_keys()[0], "file": file}
        first = SLOW_FUNCTION if case and case.party == SLOW_FUNCTION else REDUCERS
        return key, {
            "resource": self._round_document(self._work, key, self._setting.shards),
            "first": links[first].endpoint,
            "others": links[REDUCERS].endpoint,
        }

    def upload_series(self) -> None:
        """Upload the updates of all rounds, so that no round waits for a site."""
        for number in range(1, self._setting.series_rounds + 1):
            replace(self._series, prefix=f"series/{number}").upload_updates(self._bucket)

    def run_series(self, late_share: float) -> Run:
        """Run a series whose coordinator and reducers share one link."""
        setting = self._setting
        name = f"out/{next(self._numbers)}"
        output = name + "/{round}/model.safetensors"
        work = replace(self._series, prefix="series/{round}")
        resource = self._round_document(work, output, _SERIES_SHARDS)
        resource["kind"] = "AggregationSeries"
        resource["spec"] = {
            "rounds": setting.series_rounds,
            "pointer": {"bucket": BUCKET, "key": f"{name}/latest.json"},
            "template": resource["spec"],
        }
        conditions = Conditions(setting.round_trip, setting.rate, late_share=late_share)
        with link(self._setup.store.endpoint, conditions) as shared:
            result = self._execute("series", shared, {"resource": resource}, is_watched=True)
        if late_share and not shared.struck:
            raise SystemExit(f"None of the series' {shared.requests} requests was late.")
        result |= {"requests": shared.requests, "late": shared.struck}
        outputs = [output.format(round=n) for n in range(1, setting.series_rounds + 1)]
        return Run("series", outputs, result)

    def checked(self, run: Run) -> dict[str, Any]:
        """Return a run's figures. Exits unless it wrote the right bits, and the same as earlier runs."""
        if run.activity == "download":
            is_exact = Path(run.outputs[0]).read_bytes() == self._file.read_bytes()
        else:
            work = {"round": self._work, "series": self._series, "upload": self._site}[run.activity]
            digest = verified_digest(work, self._bucket, run.outputs)
            is_exact = self._digests.setdefault(run.activity, digest) == digest
        if not is_exact:
            raise SystemExit(f"The {run.activity} wrote other bits than expected: {run.outputs}")
        return run.result

    def _round_document(self, work: Workload, key: str, shards: int) -> dict[str, Any]:
        return round_document(
            work,
            store={"endpoint": self._setup.store.endpoint},
            bucket=BUCKET,
            output={"key": key},
            memory_mib=256,
            shards=shards,
            function={"maxConcurrency": 2 * shards, "backoffLimit": 3},
        )

    def _execute(
        self, activity: str, own: Link, job: dict[str, Any], is_watched: bool
    ) -> dict[str, Any]:
        ended = subprocess.run(
            [self._setup.pythons[is_watched], "-m", "suites.tails.job"],
            input=json.dumps({"activity": activity, "endpoint": own.endpoint, **job}),
            cwd=ROOT / "benchmarks",
            env=environment_for(self._setup.store),
            capture_output=True,
            text=True,
            check=False,
        )
        if ended.returncode:
            raise SystemExit(f"The {activity} failed:\n{ended.stderr[-2000:]}")
        return json.loads(ended.stdout)


def _workload(mebibytes: int, clients: int, prefix: str) -> Workload:
    return Workload(Layout("flat", (("weight", (mebibytes << 18,)),)), clients, prefix)
