"""A series with invited sites on a real store, whose runner is a thread of the test."""

import asyncio
import copy
import json
import threading
import uuid
from concurrent.futures import Future, as_completed
from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace

import safetensors.torch
import torch
import urllib3
from support.e2e.waiting import wait_for
from support.member_scenario import MODEL, POINTER, series_spec
from support.secure_kit import SERIES_ID, identity_of
from support.unpinned_series import begin_unpinned

from gradsharding._coordinator.rounds.state.timing import Timing
from gradsharding._coordinator.series.access import MemberServices
from gradsharding._shared.documents.evaluation import Evaluation, evaluation_key, evaluation_prefix
from gradsharding._site.transport.sources.model_folder import config_metadata
from gradsharding._tools.running.series import SeriesCallbacks, execute_series
from gradsharding._tools.session.progress import ProgressReporter
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.pointer import Pointer
from gradsharding.api.series import parse_series

PATIENCE = 300
"""Seconds after which a test gives up. Only a failure uses them."""

_UPDATE = "sites/{round}/updates/{name}.safetensors"
_TIMING = Timing(shortest=0.2, longest=1.0, shortest_phase=PATIENCE, longest_phase=PATIENCE)


def in_thread(function, *arguments):
    """Return the future of a call. Its thread is a daemon, so a stuck one cannot block the exit."""
    future = Future()

    def run():
        try:
            future.set_result(function(*arguments))
        except BaseException as error:  # noqa: BLE001 - the future raises it
            future.set_exception(error)

    threading.Thread(target=run, daemon=True).start()
    return future


class LiveSeries:
    """A running series in a bucket of its own. A round closes when all members have delivered.

    Args:
        initial: The initial model: a module, tensors by name, or a library's folder.
        members: The sites' names.
        evaluators: The names of further members, which only score.
        secure: Use secure aggregation, in which every member has the weight 1.
        aggregation: ``template.aggregation``.
        updates: Changes of ``template.updates``. ``minCount`` defaults to all members.
        **changes: Changes of the spec, such as ``compression="Int8"`` or ``evaluation={}``.

    Attributes:
        results: The ``RoundResult`` of each round that has ended.
        messages: What the runner has reported.
    """

    def __init__(
        self,
        store,
        folder,
        initial,
        members,
        rounds,
        *,
        secure=False,
        evaluators=(),
        aggregation=None,
        updates=None,
        **changes,
    ):
        self.folder = folder
        self.members = list(members)
        self.results = []
        self.messages = []
        self._store = store
        self._stopping = threading.Event()
        self.bucket = store.create_bucket(f"training-{uuid.uuid4().hex[:12]}")

        entries = [{"name": name} for name in self.members]
        if secure:
            changes["secureAggregation"] = {"id": SERIES_ID}
            for entry in entries:
                entry["publicKey"] = identity_of(entry["name"]).public_key
        endpoint = {"endpoint": store.endpoint}
        spec = series_spec(self.bucket.name, endpoint, entries, rounds, aggregation, **changes)
        spec["template"]["updates"] |= {"minCount": len(entries), **(updates or {})}
        spec["members"] += [{"name": name, "role": "Evaluator"} for name in evaluators]
        self.members += evaluators
        metadata = None
        if isinstance(initial, Path):
            spec["template"]["output"]["configFrom"] = "sites/0/"
            for path in initial.glob("*.json"):
                self.bucket.put(f"sites/0/{path.name}", path.read_bytes())
            metadata = {"format": "pt", **config_metadata(initial)}
            initial = safetensors.torch.load_file(initial / "model.safetensors")
        self._resource = {
            "apiVersion": "gradsharding.dev/v1alpha1",
            "kind": "AggregationSeries",
            "metadata": {"name": "sites"},
            "spec": spec,
        }
        self.spec = parse_series(self._resource)

        tensors = initial.state_dict() if isinstance(initial, torch.nn.Module) else initial
        copies = {name: tensor.detach().clone().contiguous() for name, tensor in tensors.items()}
        self.bucket.put(MODEL.format(round=0), safetensors.torch.save(copies, metadata))
        begin_unpinned(self.bucket, self.spec)
        for name in self.members:
            (folder / name).mkdir()
            self.invite(name)
            if secure:
                (folder / name / "site.key").write_bytes(identity_of(name).to_pem())

    def __enter__(self):
        self._runner = in_thread(self._run, self.spec)
        # A site that finds no pointer sleeps for two seconds.
        wait_for("the pointer", lambda: self._is_announced() or self._runner.done(), PATIENCE)
        return self

    def __exit__(self, *_):
        self._stopping.set()
        if self._runner.exception(PATIENCE) is not None:
            self.messages.append(repr(self._runner.exception()))
        print(*self.messages, sep="\n")
        # A cancelled runner's last step continues, and would wait for the bucket to reappear.
        for thread in threading.enumerate():
            if thread.name == "pass" and thread.is_alive():
                thread.join(PATIENCE)
        # Sites that a failed test left waiting end when they are revoked.
        for name in self.members:
            self.revoke(name)
        self._store.remove_bucket(self.bucket.name)

    def invitation(self, name):
        """Return the path of a site's invitation, which is in a folder of its own."""
        return self.folder / name / "invitation.json"

    def arguments(self, name):
        """Return the keyword arguments of ``Site`` or ``federate``. All values are strings."""
        arguments = {
            "urls": str(self.invitation(name)),
            "state_dir": str(self.folder / name / "state"),
        }
        if self.spec.roster is not None:
            arguments["identity"] = str(self.folder / name / "site.key")
            arguments["roster"] = self.spec.roster.fingerprint
        return arguments

    def invite(self, name, seconds=3600):
        invitation = self._services().invite(name, seconds, False).invitation
        self.invitation(name).write_text(json.dumps(invitation.to_document()))

    def revoke(self, name):
        """Revoke a site's invitation by issuing another, which it does not get."""
        self._services().invite(name, 3600, True)

    def end_round(self):
        """Let the current round's deadline pass. A short deadline instead would depend on the load.

        The runner restarts with a deadline of a second, which an edit restores for later rounds.
        """
        self._stop_runner()
        hurried = copy.deepcopy(self._resource)
        hurried["spec"]["template"]["updates"]["deadlineSeconds"] = 1
        edit = SimpleNamespace(series=self.spec, is_settled=True, reread=lambda: None)
        self._runner = in_thread(self._run, parse_series(hurried), edit)

    def change(self, **changes):
        """Restart the runner with other fields of the spec."""
        self._stop_runner()
        self._resource["spec"] |= changes
        self.spec = parse_series(self._resource)
        self._runner = in_thread(self._run, self.spec)

    def is_collecting(self, number):
        return Pointer.from_json(self.bucket.get(POINTER), POINTER).collects(number)

    def run_sites(self, take_part):
        """Call ``take_part(name)`` for each member in a thread, and return the results by name."""
        sites = {name: in_thread(take_part, name) for name in self.members}
        for site in as_completed(sites.values(), PATIENCE):
            site.result()  # fail at once, since the other sites would wait for this one
        return {name: site.result() for name, site in sites.items()}

    def wait(self):
        """Wait for the end of the series, and return its ``SeriesResult``."""
        return self._runner.result(PATIENCE)

    def model(self, number):
        """Return the tensors of a round's output. Round 0 has the initial model."""
        return safetensors.torch.load(self.bucket.get(MODEL.format(round=number)))

    def update(self, number, name):
        """Return the tensors of a site's stored update."""
        return safetensors.torch.load(self.bucket.get(_UPDATE.format(round=number, name=name)))

    def has_update(self, number, name):
        return self.bucket.stat(_UPDATE.format(round=number, name=name)) is not None

    def evaluation(self, number, name):
        """Return a site's evaluation of a round's output, or None."""
        body = self.bucket.get(evaluation_key(evaluation_prefix(POINTER, number), name))
        return body and Evaluation.from_json(body)

    def _is_announced(self):
        """Check that every site can find the pointer. Their first URLs are written after it."""
        invitations = [json.loads(self.invitation(name).read_text()) for name in self.members]
        return all(urllib3.request("GET", one["url"]).json()["urls"] for one in invitations)

    def _stop_runner(self):
        self._stopping.set()
        self._runner.exception(PATIENCE)
        self._stopping.clear()

    def _services(self):
        return MemberServices(self.spec, self.bucket, self.bucket, self.bucket)

    def _run(self, spec, edit=None):
        runtime = Runtime(open_buckets=lambda *_: (self.bucket, self.bucket), timing=_TIMING)
        callbacks = SeriesCallbacks(
            lambda number: nullcontext(ProgressReporter(lambda _progress: None, number)),
            self.messages.append,
            self.results.append,
        )

        def run(work):
            return asyncio.run(self._stoppable(work))

        return execute_series(spec, runtime, "local", callbacks, run, file=edit)

    async def _stoppable(self, work):
        task = asyncio.ensure_future(work)
        while not task.done() and not self._stopping.is_set():
            await asyncio.wait([task], timeout=0.1)
        task.cancel()
        return await task
