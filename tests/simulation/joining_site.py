"""A site that runs the loop of ``gradsharding join`` in a simulated thread. It sends no scores."""

from math import inf

import safetensors.numpy
from simulation.ledger import POINTER
from simulation.outages import SITES, Fault
from simulation.scheduler import Process, require
from simulation.sites import Site
from simulation.threads import Thread
from support.secure_kit import identity_of

from gradsharding._site.joining.errors import TrainerCrashed
from gradsharding._site.joining.events import Notice, Problem
from gradsharding._site.joining.finished_update import FinishedUpdate
from gradsharding._site.joining.loop import JoinLoop
from gradsharding._site.joining.options import JoinOptions
from gradsharding._site.joining.trainer import NoUpdate
from gradsharding._site.joining.workspace import Workspace
from gradsharding.errors import MemberRemoved, StoreError

POLL_SECONDS = 4.0
"""Rarer than the default, to save CPU time."""


class JoiningSite(Site):
    def __init__(self, world, name):
        super().__init__(world, name)
        self.has_left = False
        self.extra_seconds = {}
        """By how much its training takes longer than usual, by round."""
        self.crashes = {}
        """The error with which its training ends once, by round. Nothing restarts the site."""

    def __str__(self):
        return f"the trainer of {self.name}"

    def start(self):
        self.stop()
        if self.has_left:
            return
        self.process = Process(self.name, self.start)
        Thread(self._world.scheduler, self._join, self.process).start()

    def stop(self):
        self.process.is_alive = False

    def leave(self):
        """Stop for good, and tell nobody. Not even a crash just before leads to a restart."""
        self._world.scheduler.log(f"{self.name} leaves")
        self.has_left = True
        self.stop()

    def notice_pointer(self):
        pass

    def _join(self):
        world = self._world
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
            except TrainerCrashed as crash:
                world.tell(str(crash))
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
        if error := self.crashes.pop(task.pointer.round, None):
            raise TrainerCrashed(f"{self} has crashed: {error}") from error
        self._train(*self._read_model(task.workspace.model, task.pointer.model.etag))
        tensors, weight, metrics = self._trained
        if not weight:
            return NoUpdate.NO_EXAMPLES
        extra_seconds = self.extra_seconds.get(task.pointer.round, 0)
        self._world.scheduler.wait(self.training_seconds + extra_seconds)
        task.workspace.update.write_bytes(safetensors.numpy.save(tensors))
        return FinishedUpdate(task.workspace.update, metrics)
