"""A site that runs the loop of ``gradsharding join`` in a simulated thread. It sends no scores."""

from math import inf

import safetensors.numpy
from simulation.ledger import POINTER
from simulation.outages import SITES, Fault
from simulation.scheduler import Process, require
from simulation.sites import Site
from simulation.threads import Thread
from support.secure_kit import identity_of

from gradsharding.errors import MemberRemoved, StoreError
from gradsharding.joining.events import Notice, Problem
from gradsharding.joining.finished_update import FinishedUpdate
from gradsharding.joining.loop import JoinLoop
from gradsharding.joining.options import JoinOptions
from gradsharding.joining.trainer import NoUpdate
from gradsharding.joining.workspace import Workspace

POLL_SECONDS = 4.0
"""Rarer than the default, to save CPU time."""


class JoiningSite(Site):
    def __str__(self):
        return f"the trainer of {self.name}"

    def start(self):
        self.stop()
        self.process = Process(self.name, self.start)
        Thread(self._world.scheduler, self._join, self.process).start()

    def stop(self):
        self.process.is_alive = False

    def notice_pointer(self):
        pass

    def _join(self):
        world = self._world
        world.lost_rounds.record_start_of_site()
        options = JoinOptions(
            self,
            num_examples=self.weight,
            is_secure=world.series.roster is not None,
            poll_seconds=POLL_SECONDS,
            wait_for_restart=True,
            wait_for_rounds=True,
        )
        workspace = Workspace(self.folder / "work", POINTER)
        with self._connect(**self._identity()) as self._federation:
            try:
                self._wait_for_first_response()
                with workspace.claimed(self._federation.poll):
                    JoinLoop(self._federation, workspace, options, self._show).run()
            except MemberRemoved:
                self.is_removed = True
            except StoreError as error:
                require(False, f"join exits at {self.name}: {error}")

    def _wait_for_first_response(self):
        """``join`` takes a store that has never responded for a wrong endpoint, and exits."""
        world = self._world
        world.outages.endure((SITES, self.name), "GET", POINTER, dict.fromkeys(Fault, inf))

    def _identity(self):
        roster = self._world.series.roster
        if roster is None:
            return {}
        file = self.folder / "site.key"
        file.touch(0o600)
        file.write_bytes(identity_of(self.name).to_pem())
        return {"identity": file, "roster": roster.fingerprint}

    def _show(self, event):
        if isinstance(event, Notice | Problem):
            self._world.tell(event.message)

    def train(self, task):
        """Train as a function does, which nothing stops when its round closes."""
        self._train(*self._read_model(task.workspace.model, task.pointer.model.etag))
        tensors, weight, metrics = self._trained
        if not weight:
            return NoUpdate.NO_EXAMPLES
        self._world.scheduler.wait(self.training_seconds)
        task.workspace.update.write_bytes(safetensors.numpy.save(tensors))
        return FinishedUpdate(task.workspace.update, metrics)
