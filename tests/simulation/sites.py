"""A site: a real ``Federation`` whose trainer adds seeded noise to the model."""

from math import inf

import numpy as np
import safetensors.numpy
from simulation.backlog import Backlog
from simulation.features import BUCKET, weight_of
from simulation.ledger import POINTER, Training
from simulation.scheduler import Process, require

from gradsharding._site.federation.errors import TooLate
from gradsharding._site.transport.connection.waiting import JOIN_POLL_SECONDS
from gradsharding.api.pointer import SeriesState
from gradsharding.client import Federation, Store
from gradsharding.errors import MemberRemoved, StoreError

POLL_SECONDS = 10.0
"""Rare, to save CPU time: a new pointer wakes the sites."""

RETRY_SECONDS = 3.0


class Site:
    def __init__(self, world, name):
        self.name = name
        self.weight = weight_of(name)
        self.training_seconds = 1.0
        """An evaluator takes as long to score a model."""
        self.test_examples = self.weight
        self.test_growth = 1.0
        """The factor by which its test set grows with each round."""
        self.short_evaluations = set()
        """The models that it scores on a single example."""
        self.test_offset = 0
        """How much harder than the others its test set is."""
        self.empty_rounds = set()
        """The rounds in which it has no examples."""
        self.damaged_rounds = set()
        """The rounds whose update is damaged on its way, which the site cannot notice."""
        self.downloads = []
        self.final_model = None
        self.is_removed = False
        self.process = Process(name)
        self.folder = world.folder / name
        self.folder.mkdir(exist_ok=True)
        self.invitation = self.folder / "invitation.json"
        self._world = world
        self._federation = None

    def start(self):
        """Start a new process, which has only the files of the previous one."""
        self.stop()
        world = self._world
        self._federation = self._connect()
        self.is_removed = False
        self.final_model = None
        self._trained = None
        self._scoring = None
        """The pointer and the number of the model that an evaluator is working on."""
        self._backlog = Backlog(world, self.name)
        self.process = Process(self.name, self.start)
        self._actor = world.scheduler.spawn(self.process, self._move)

    def _connect(self, **options):
        if self.invitation.exists():
            return Federation(urls=self.invitation, state_dir=self.folder, **options)
        store = Store(self._world.store.origin, BUCKET, "simulated", "simulated")
        return Federation(store, POINTER, client=self.name, state_dir=self.folder, **options)

    def stop(self):
        self.process.is_alive = False
        if self._federation is not None:
            self._federation.close()

    def notice_pointer(self):
        scheduler = self._world.scheduler
        if self._federation is not None and self._trained is None and self._scoring is None:
            scheduler.wake(self._actor, scheduler.random.choice([0.1, 0.5]))

    def _move(self):
        try:
            if self._scoring is not None:
                return self._finish_scoring()
            return self._begin_round() if self._trained is None else self._upload()
        except TimeoutError:
            return POLL_SECONDS
        except TooLate:
            self._world.scheduler.count("update too late")
            return 0.0
        except MemberRemoved:
            self.is_removed = True
            return None
        except StoreError as error:
            self._world.scheduler.log(type(error).__name__)
            return RETRY_SECONDS

    def _begin_round(self):
        self._backlog.record_wait()
        return self._enter(self._federation.wait(timeout_seconds=0, tell=_ignore))

    def _enter(self, pointer):
        federation = self._federation
        if pointer.state is SeriesState.FAILED:
            return inf
        number, model = self._download()
        if self.name in (pointer.evaluators or ()) and pointer.evaluation is not None:
            self._backlog.check_choice(number, self.training_seconds)
            self._scoring = (pointer, number)
            return self.training_seconds
        if pointer.evaluation is not None:
            self._submit_scores(number)
        if pointer.has_ended:
            self.final_model = number
            return inf
        if not federation.poll().accepts(federation.assignment.round):
            return 0.0  # as ``join`` does, instead of training in vain
        self._train(number, model)
        return self.training_seconds

    def _finish_scoring(self):
        pointer, number = self._scoring
        sent = self._world.scheduler.now
        is_accepted = self._submit_scores(number)
        self._backlog.check_response(number, is_accepted, sent)
        self._scoring = None
        if pointer.has_ended:
            self.final_model = number
            return inf
        return 0.0

    def _submit_scores(self, number):
        world = self._world
        loss = world.losses[number] + self.test_offset + world.test_noise(self.name, number)
        metrics = {"loss": loss, "accuracy": 1 / loss}
        examples = self.test_examples and round(self.test_examples * self.test_growth**number)
        if number in self.short_evaluations:
            examples = 1
        scores = {"metrics": metrics, "num_examples": examples}
        world.ledger.scores[self.name, number] = scores
        return self._federation.submit_evaluation(metrics, examples)

    def _download(self):
        done = self._federation.download(self.folder / "model.safetensors", tell=_ignore)
        return self._read_model(done.path, done.etag)

    def _read_model(self, path, etag):
        number = self._world.ledger.model_rounds[etag]
        model = safetensors.numpy.load(path.read_bytes())
        for name, stored in self._world.ledger.models[number].items():
            require(np.array_equal(model[name], stored), f"a site's model {number} is wrong")
        self.downloads.append(number)
        return number, model

    def _train(self, base, model):
        assignment = self._federation.assignment
        noise = np.random.default_rng([ord(self.name), assignment.round, base])
        delta = {name: noise.uniform(-1, 1, model[name].shape) for name in sorted(model)}
        weight = 0 if assignment.round in self.empty_rounds else self.weight
        metrics = self._world.metrics(base)
        is_damaged = weight > 0 and assignment.round in self.damaged_rounds
        settings = assignment.settings
        training = Training(
            self.name, assignment.round, base, delta, weight, settings, metrics, is_damaged
        )
        self._world.ledger.trainings.append(training)
        tensors = {name: (model[name] + delta[name]).astype(np.float32) for name in delta}
        self._trained = (tensors, weight, metrics)

    def _upload(self):
        tensors, weight, metrics = self._trained
        self._trained = None
        self._federation.upload(tensors, num_examples=weight, metrics=metrics)
        return 0.0


class PollingSite(Site):
    """A site that nothing wakes. It polls as ``join`` does, while it waits and while it trains."""

    def __init__(self, world, name):
        super().__init__(world, name)
        self.entered = {}
        """When training began, by round."""
        self._trained_at = inf

    def notice_pointer(self):
        pass

    def _move(self):
        federation = self._federation
        now = self._world.scheduler.now
        if self._trained is None:
            found = federation.waiting(inf, JOIN_POLL_SECONDS, _ignore).look()
            if isinstance(found, float):
                return found
            self.entered[found.round] = now
            self._trained_at = now + self._enter(found)
        elif now >= self._trained_at:
            return self._upload()
        else:
            federation.poll_if_due(JOIN_POLL_SECONDS)
        return min(JOIN_POLL_SECONDS, self._trained_at - now)


def _ignore(_message):
    """Messages name the store's port, which differs in a replay."""
