"""One site's round: download and score the model, run the trainer, and upload its update."""

import time
from collections.abc import Callable
from contextlib import suppress
from dataclasses import replace
from enum import Enum, auto
from functools import partial

from gradsharding._shared.documents.site_failure import Cause, record_failure
from gradsharding._shared.secure.phases import ProtocolError
from gradsharding._site.federation.assignment import Assignment
from gradsharding._site.federation.diverged_rounds import DivergedRounds
from gradsharding._site.federation.errors import TooLate
from gradsharding._site.federation.federation import Federation
from gradsharding._site.joining import events
from gradsharding._site.joining.connection import Connection
from gradsharding._site.joining.errors import TrainerFailed
from gradsharding._site.joining.events import Notice, OnEvent, Problem, Reached, Step
from gradsharding._site.joining.finished_update import FinishedUpdate, UpdateRecord
from gradsharding._site.joining.local_tensors import LocalTensors
from gradsharding._site.joining.options import JoinOptions
from gradsharding._site.joining.preflight import Preflight
from gradsharding._site.joining.scoring import Scoring
from gradsharding._site.joining.trainer import NoUpdate, Task
from gradsharding._site.joining.workspace import Workspace
from gradsharding._site.model_files.deltas import NonFiniteDelta
from gradsharding._site.model_files.file_errors import retry_if_stale
from gradsharding._site.model_files.filesystem import explain_full_disk
from gradsharding._site.transport.sources.conversion import SEPARATOR
from gradsharding.api.pointer import Pointer
from gradsharding.errors import UpdateError
from gradsharding.errors.reason import WarningCode


class Outcome(Enum):
    """How a site's round ended."""

    UPLOADED = auto()
    SAT_OUT = auto()
    """The site has no examples, and the round does not wait for it."""
    NOT_NEEDED = auto()
    """No open round needs an update from this site."""
    MISSED = auto()
    """The round closed first."""
    SKIPPED = auto()
    """The update could not be encoded or masked, and the round does not wait for another."""


class SiteRound:
    """A site's work on the round that ``Federation.wait`` returned. It can serve many in turn."""

    def __init__(
        self,
        federation: Federation,
        workspace: Workspace,
        options: JoinOptions,
        on_event: OnEvent,
        preflight: Preflight | None = None,
    ) -> None:
        self._federation = federation
        self._workspace = workspace
        self._options = options
        self._on_event = on_event
        self.connection = Connection(federation, options, on_event)
        """Pass its ``tell`` to ``wait``, because the client repeats a message to another callback."""
        self._preflight = preflight
        self._record = UpdateRecord(workspace)
        self._local = LocalTensors(
            workspace,
            on_event,
            keeps=options.keeps_local,
            is_secure=options.is_secure,
            state_dict=options.state_dict,
            initial_values=options.initial_values,
        )
        self._warnings: set[str] = set()
        """The warnings of the last download, which are not repeated in every round."""
        self._hashing_seconds = 0.0
        self._diverged_rounds = DivergedRounds()
        self.scoring = Scoring(federation, workspace, options, on_event)
        self.bytes_received = 0
        self.bytes_sent = 0

    def take_part(self, current: Pointer) -> Outcome:
        """Make one attempt to deliver an update. Raises TrainerFailed, and the client's errors."""
        resets = self._assignment.reset_state
        self._retry_if_stale(partial(self._local.begin, current, resets=resets))
        find_finished = partial(self._record.reusable, current, self._options.for_upload)
        finished = self._retry_if_stale(find_finished)
        if finished is not None and self._federation.rejection is None:
            # The model was downloaded and evaluated before that update was trained.
            self._on_event(events.UpdateReused(current.round, finished.path))
            self._federation.participation.attempted_round = current.round
            return self._upload(current, finished)
        if self._preflight is not None:
            self._preflight.check_options(current)
        if current.round == current.restart_round:
            self._on_event(Reached(Step.WENT_BACK, current))
        if current.model is not None and not self._fetch(current):
            return Outcome.MISSED
        update = self._train(current)
        if update is NoUpdate.STOPPED:
            self._on_event(Reached(Step.TRAINER_STOPPED, current))
            # Or the coordinator could reopen a secure round, and rerun one site's trainer at will.
            self._federation.leave_round()
            return Outcome.MISSED
        if update is NoUpdate.NO_EXAMPLES:
            return self._sit_out(current)
        self._retry_if_stale(partial(self._keep, current, update))
        return self._upload(current, update)

    def finish(self, current: Pointer) -> None:
        """Download and score the model of a finished series."""
        self._record.forget()
        self._retry_if_stale(partial(self._local.begin, current))
        if current.model is None:
            return
        if self.download(current):
            self.scoring.score_if_due(current)
        self._on_event(events.FinalModel(self._workspace.model, self._workspace.model_folder))

    def download(self, current: Pointer) -> bool:
        """Download the current model, and return whether that is still the pointer's.

        Raises TooLate if the series has moved on to a round that does not sample the site.
        """
        return self._retry_if_stale(partial(self._download, current))

    def _retry_if_stale[T](self, step: Callable[[], T]) -> T:
        # Step by step, because repeating the whole round could run the trainer again.
        return retry_if_stale(step, self._workspace.folder)

    def _download(self, current: Pointer) -> bool:
        model = current.model
        assert model is not None
        files = self._workspace
        with explain_full_disk(files.folder, "for the model", needed=model.bytes):
            kept = files.prepare_download(model.key)
        if kept:
            self._on_event(events.ModelMoved(kept))
        if self._preflight is not None:  # after that move, since such a model is never deleted
            self._preflight.check_model(current)
        download = partial(
            self._federation.download,
            files.model,
            tell=self.connection.tell,
            wait_for_turn=current.has_ended,  # the site must not leave without a final model
            config_folder=files.model_folder,
            shard_size=files.shard_size,
        )
        done = self.connection.transfer(download, "downloading")
        files.assemble(self._local.insert(current, done), is_secure=self._options.is_secure)
        self.bytes_received += done.bytes_received
        self._on_event(events.ModelDownloaded(done.bytes_received, done.bytes))
        messages = {warning.message for warning in done.warnings}
        for message in sorted(messages - self._warnings):
            self._on_event(Problem(message))
        self._warnings = messages
        # A newer round may start from an identical model.
        is_assigned = self._assignment.round == current.round and self._assignment.model is not None
        return is_assigned and done.etag == model.etag

    def _fetch(self, current: Pointer) -> bool:
        """Download and score the model, and return whether its round is still open."""
        # The download follows the pointer if the model is gone, and may outlast the round.
        try:
            is_same = self.download(current)
        except TooLate:
            is_same = False
        has_scored = is_same and self.scoring.score_if_due(current)
        if is_same and self.connection.is_open(current):
            return True
        step = Step.CLOSED_DURING_EVALUATION if has_scored else Step.CLOSED_DURING_DOWNLOAD
        self._on_event(Reached(step, current))
        return False

    @property
    def _assignment(self) -> Assignment:
        assignment = self._federation.assignment
        assert assignment is not None  # every step follows a wait
        if assignment.deadline is None:
            return assignment
        # The update is hashed before its upload, which the federation's estimate does not see.
        return replace(assignment, deadline=assignment.deadline - self._hashing_seconds)

    def _train(self, current: Pointer) -> FinishedUpdate | NoUpdate:
        trainer = self._options.trainer
        assert trainer is not None
        self._record.forget()
        self._record.reserve(current)
        self._retry_if_stale(partial(self._local.prepare_training, current))
        self._on_event(events.TrainingStarted(current.round, current.rounds, str(trainer)))
        is_open = partial(self.connection.is_open, current, is_training=True)
        poll_seconds = self._options.poll_seconds
        task = Task(
            self._assignment, current, self._workspace, is_open, poll_seconds, self._on_event
        )
        return trainer.train(task)

    def _keep(self, current: Pointer, update: FinishedUpdate) -> None:
        """Record the update and its local tensors, so that a restart loses neither."""
        started = time.monotonic()
        self._local.note_update(current, update.path)
        self._record.save(current, update)
        try:
            self._local.take_update(current, update.path)
        except UpdateError:
            self._record.forget()  # or a restart would upload it
            raise
        self._hashing_seconds = time.monotonic() - started

    def _sit_out(self, current: Pointer) -> Outcome:
        try:
            self.connection.retry(self._federation.sit_out)
        except TooLate as error:
            self._on_event(Notice(str(error)))
            return Outcome.MISSED
        self._on_event(Reached(Step.SAT_OUT, current))
        return Outcome.SAT_OUT

    def _upload(self, current: Pointer, update: FinishedUpdate) -> Outcome:
        key = self._options.state_dict
        upload = partial(
            self._federation.upload,
            update.path if key is None else f"{update.path}{SEPARATOR}{key}",
            num_examples=self._options.num_examples,
            weighted=self._options.weighted,
            metrics=update.metrics or None,
            check=self._local.check_upload,
        )
        if current.roster is not None:
            self._on_event(Reached(Step.MASKING, current))
        try:
            sent = self._retry_if_stale(partial(self.connection.transfer, upload, "uploading"))
        except TooLate as error:
            self._on_event(Notice(str(error)))
            return Outcome.MISSED
        except (NonFiniteDelta, ProtocolError) as error:
            # A plain round would only exclude such an update, and a secure one has new secrets
            # each time, so the client stays.
            self._record.forget()
            with suppress(TooLate):
                self.connection.retry(self._federation.sit_out)
            message = f"{WarningCode.SAT_OUT}: skipping round {current.round}: {error}"
            self._on_event(Problem(message))
            if isinstance(error, NonFiniteDelta) and self._options.is_secure:
                self._count_divergence()
            return Outcome.SKIPPED
        except UpdateError:
            # Unchanged options must run the trainer again, since it may have been corrected.
            self._record.save_rejection(self._options.for_upload)
            raise
        if sent.sat_out:
            self._record.forget()  # the site may have examples when the round is retried
            self._on_event(Reached(Step.SAT_OUT, current))
            return Outcome.SAT_OUT
        self._diverged_rounds.record_upload()
        self._local.confirm()
        self._record.save_etag(sent.etag)
        if self._federation.participation.was_dropped:
            self._record.forget()  # or a restart would take the stored update for this one
        for warning in sent.warnings:
            self._on_event(Problem(warning.message))
        self.bytes_sent += sent.bytes_sent
        self._on_event(events.UpdateUploaded(current.round, sent.bytes_sent, sent.unconfirmed))
        return Outcome.UPLOADED

    def _count_divergence(self) -> None:
        """Raise TrainerFailed once too many secure rounds in a row had an invalid value."""
        message = self._diverged_rounds.record_divergence()
        if message is not None:
            record_failure(Cause.INVALID, message)  # a restarted pod would let the probing go on
            raise TrainerFailed(message)
