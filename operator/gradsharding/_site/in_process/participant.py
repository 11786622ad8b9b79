"""A site's steps with the store: fetch a model, evaluate it, upload an update, watch the round.

They block, so ``training.exchange`` runs them in a thread of rank 0. They never touch the model.
"""

from __future__ import annotations

import threading
import time
from contextlib import closing, suppress
from functools import partial
from math import inf
from typing import TYPE_CHECKING, Any

from gradsharding._shared.documents.evaluation import evaluated_model
from gradsharding._shared.secure.phases import ProtocolError
from gradsharding._site.federation.diverged_rounds import DivergedRounds
from gradsharding._site.federation.errors import TooLate
from gradsharding._site.federation.evaluating import seconds_to_store_scores
from gradsharding._site.federation.same_start import can_count
from gradsharding._site.federation.transfers.delta import delta_rules
from gradsharding._site.in_process.files import SiteFiles
from gradsharding._site.in_process.messages import log, tell
from gradsharding._site.in_process.offer import Offer
from gradsharding._site.model_files.compressing import encode_delta
from gradsharding._site.model_files.deltas import NonFiniteDelta
from gradsharding._site.model_files.file_errors import retry_if_stale
from gradsharding._site.model_files.filesystem import explain_full_disk
from gradsharding._site.transport.connection.url_access import URLS_EXPIRED
from gradsharding._site.transport.connection.waiting import POLL_SECONDS, WriteBackoff
from gradsharding.api.pointer import SeriesState
from gradsharding.errors import (
    GradsShardingError,
    ResourceError,
    StoreError,
    StoreNotWritable,
    StoreRefused,
    StoreUnreachable,
    UpdateError,
)
from gradsharding.errors.reason import WarningCode
from gradsharding_reducer.task import DELTAS

if TYPE_CHECKING:
    from collections.abc import Callable, Mapping
    from pathlib import Path

    from gradsharding._site.federation.federation import Federation
    from gradsharding.api.pointer import Pointer


_TRANSFER_POLL_SECONDS = 15.0
"""How often a long transfer checks whether the series has failed, or the site was removed."""


class SeriesFailed(GradsShardingError):
    """The series has failed or was deleted, so no further round will start."""


class Stopped(Exception):
    """The site is closing, so the step was abandoned."""


class Participant:
    """One site's part in a series.

    Args:
        federation: The connection to the series, which ``close`` closes.
        is_secure: Whether the site has pinned a roster.
        shares_metrics: Whether a secure site sends evaluations.
        awaits_file: Whether expired URLs come from a file, which the user can replace.

    Attributes:
        is_round_over: Whether the last fetched round no longer accepts an update.
    """

    def __init__(
        self, federation: Federation, *, is_secure: bool, shares_metrics: bool, awaits_file: bool
    ) -> None:
        self.is_round_over = False
        self._federation = federation
        self._is_secure = is_secure
        self._may_evaluate = shares_metrics or not is_secure
        self._awaits_file = awaits_file
        self._stopping = threading.Event()
        self._files: SiteFiles | None = None
        self._current: Pointer | None = None
        self._model: Path | None = None
        self._skipped: tuple[int, float | None] | None = None
        """The round that the site sits out, and its deadline. A retry has another deadline."""
        self._diverged_rounds = DivergedRounds()
        self._transfer_poll = threading.Lock()
        self._last_poll = -inf

    def stop(self) -> None:
        """Make the running step raise Stopped soon. Any thread may call this."""
        self._stopping.set()
        self._federation.leave_round()

    def close(self) -> None:
        """Close the federation, and delete the files."""
        self._federation.close()
        if self._files is not None:
            self._files.close(has_finished=self._current is not None and self._current.has_ended)

    def fetch(self, *, with_config: bool = False) -> Offer:
        """Wait for a round that needs this site, or for the end, and download the model.

        Args:
            with_config: Download the model's config and tokenizer files too.

        Raises:
            SeriesFailed: The series has failed.
        """
        while True:
            pointer = self._retry(self._wait, retries_outages=False)  # the wait decides on those
            _check_running(pointer)
            if (pointer.round, pointer.deadline) == self._skipped and not pointer.has_ended:
                self._sleep(POLL_SECONDS)
                continue
            if self._files is None:
                self._files = SiteFiles(self._federation.state_folder)
            if self._download(pointer, self._files, with_config=with_config):
                if self._federation.is_evaluator:  # it gets the next model if this one is gone
                    pointer = self._federation.downloaded_pointer or pointer
                self._current = pointer
                self.is_round_over = False
                return self._offer(pointer, self._files)
            tell(f"round {pointer.round} closed during the download")

    def _wait(self) -> Pointer:
        waiting = self._federation.waiting(inf, POLL_SECONDS, tell)
        while isinstance(found := waiting.look(), float):
            self._sleep(found)
        return found

    def _download(self, pointer: Pointer, files: SiteFiles, *, with_config: bool) -> bool:
        """Download the pointer's model, and return whether its round can still use the site."""
        self._model = None
        if pointer.model is None:
            return True
        path = files.prepare_download(pointer.model)
        config_folder = files.model_folder if with_config else None
        download = partial(self._federation.download, path, tell=tell, config_folder=config_folder)
        done = self._transfer(download)
        self._model = done.path
        if pointer.has_ended or self._federation.is_evaluator:
            return True
        # The download follows the pointer if the model is gone, and may outlast the round.
        assignment = self._federation.assignment
        assert assignment is not None
        is_assigned = assignment.round == pointer.round and assignment.model is not None
        return is_assigned and done.etag == pointer.model.etag and self._accepts(pointer)

    def _offer(self, pointer: Pointer, files: SiteFiles) -> Offer:
        # What the training loop learns comes from the assignment, which a secure round's masks cover.
        assignment = self._federation.assignment
        assert assignment is not None
        selection = files.selection(pointer)
        asks_for_scores = pointer.evaluation is not None and self._model is not None
        has_base = pointer.validation is not None and pointer.validation.has_base
        is_evaluator = self._federation.is_evaluator
        scores = pointer.evaluation if is_evaluator or pointer.only_scores else None
        return Offer(
            round=assignment.round,
            rounds=assignment.rounds,
            deadline=assignment.deadline,
            reset_state=assignment.reset_state,
            is_final=pointer.has_ended,
            model=None if self._model is None else str(self._model),
            update=str(files.update),
            include=selection.include,
            exclude=selection.exclude,
            buffers=pointer.buffers,
            wants_evaluation=asks_for_scores and self._may_evaluate,
            settings_json=assignment.settings_json,
            restart_round=pointer.restart_round,
            needs_every_tensor=has_base or pointer.takes_marked_deltas or pointer.content == DELTAS,
            is_evaluator=is_evaluator,
            model_number=None if scores is None else evaluated_model(scores),
            has_sample=pointer.sample is not None,
            only_scores=pointer.only_scores,
            config_folder=str(files.model_folder) if files.model_folder.is_dir() else None,
        )

    def watch(self) -> None:
        """Read the pointer if that is due, to learn whether the round that is being trained is over.

        Raises:
            SeriesFailed: The series has failed.
            MemberRemoved: The invitation was revoked.
        """
        current = self._current
        if current is None or current.has_ended:
            return
        if not self._accepts(current, is_training=True):
            # Or the coordinator could reopen a secure round, and have a shortened training count.
            self._federation.leave_round()
            self.is_round_over = True

    def _accepts(self, entered: Pointer, *, is_training: bool = False) -> bool:
        """Check whether an update for the round can still count, or the pointer is unreadable."""
        try:
            latest = self._poll(is_training=is_training)
        except StoreError, ResourceError:
            return True
        return can_count(entered, latest)

    def _poll(self, *, is_training: bool = False) -> Pointer | None:
        self._last_poll = time.monotonic()
        federation = self._federation
        latest = federation.poll_if_due() if is_training else federation.poll(until=self._last_poll)
        if latest is not None:
            _check_running(latest)
        return latest

    def sit_out(self) -> None:
        """Give notice for the current round, and do not fetch it again unless it is retried."""
        assert self._current is not None
        with suppress(TooLate):
            self._retry(self._federation.sit_out)
        if self._is_secure:  # in a plain round, the stored notice holds the wait back
            self._skipped = (self._current.round, self._current.deadline)

    def upload(self, num_examples: int | None, metrics: Mapping[str, Any] | None) -> bool:
        """Upload the saved update. Returns False, and reports why, if the round goes on without it.

        Raises:
            UpdateError: The round would reject the update, or secure training keeps diverging.
        """
        assert self._current is not None
        number = self._current.round
        try:
            upload = partial(
                self._federation.upload,
                self._file_to_upload(self._current),
                weighted=num_examples is not None,
                metrics=metrics,
            )
            sent = self._transfer(upload)
        except TooLate as error:
            tell(f"round {number} closed without this site: {error}")
            return False
        except (NonFiniteDelta, ProtocolError) as error:
            # A plain round would only exclude such an update, and a secure one has new secrets
            # each time, so the site stays.
            self.sit_out()
            tell(f"{WarningCode.SAT_OUT}: skipping round {number}: {error}")
            if isinstance(error, NonFiniteDelta) and self._is_secure:
                self._count_divergence()
            return False
        if sent.sat_out:
            tell(f"this site has no examples, so it skips round {number}")
            return False
        self._diverged_rounds.record_upload()
        if not sent.unconfirmed:
            log.info("round %d: uploaded %d bytes", number, sent.bytes_sent)
        return True

    def _file_to_upload(self, pointer: Pointer) -> Path:
        """Subtract the global model if the series wants deltas that the federation does not make."""
        files = self._files
        assert files is not None
        if pointer.content != DELTAS or pointer.takes_marked_deltas or self._model is None:
            return files.update
        delta = encode_delta(files.update, self._model, delta_rules(pointer))
        with (
            closing(delta.chunks) as chunks,
            explain_full_disk(files.delta, "for the update", needed=delta.size),
            files.delta.open("wb") as file,
        ):
            file.writelines(chunks)
        return files.delta

    def _count_divergence(self) -> None:
        message = self._diverged_rounds.record_divergence()
        if message is not None:
            raise UpdateError(message)

    def evaluate(self, metrics: Mapping[str, Any], num_examples: float | None) -> None:
        """Send scores of the last fetched model. A failure is reported, and costs no update."""
        assert self._current is not None
        federation = self._federation
        seconds = seconds_to_store_scores(self._current, is_evaluator=federation.is_evaluator)
        submit = partial(federation.submit_evaluation, metrics, num_examples)
        try:
            self._retry(submit, write_seconds=seconds)
        except (StoreError, UpdateError) as error:
            tell(f"no evaluation was sent: {error}")

    def _transfer[T](self, request: Callable[..., T]) -> T:
        self._last_poll = time.monotonic()
        transfer = partial(request, progress=self._check_transfer)
        return self._retry(partial(retry_if_stale, transfer, self._federation.state_folder))

    def _check_transfer(self, _done: int, _total: int) -> None:
        """End a transfer that has lost its purpose. Each of its threads calls this."""
        if self._stopping.is_set():
            raise Stopped
        with self._transfer_poll, suppress(StoreError, ResourceError):
            if time.monotonic() - self._last_poll > _TRANSFER_POLL_SECONDS:
                self._poll()

    def _retry[T](
        self, request: Callable[[], T], *, retries_outages: bool = True, write_seconds: float = inf
    ) -> T:
        """Repeat a request through outages and expired URLs, so that the training is not lost.

        A full or read-only store is retried for ``write_seconds``.
        """
        reported = None
        backoff = WriteBackoff(write_seconds)
        while True:
            pause: float = POLL_SECONDS
            try:
                return request()
            except StoreUnreachable as error:
                if not retries_outages:
                    raise
                cause = type(error).__name__
                message = f"waiting for the store: {error}"
            except StoreNotWritable as error:
                pause = backoff.after(error)
                cause = type(error).__name__
                message = f"waiting for the store: {error}"
            except StoreRefused as error:
                if error.code != URLS_EXPIRED or not self._awaits_file:
                    raise
                cause = URLS_EXPIRED
                message = f"{error} Waiting for it; no restart is needed."
            if cause != reported:
                tell(message)
            reported = cause
            self._sleep(pause)

    def _sleep(self, seconds: float) -> None:
        if self._stopping.wait(seconds):
            raise Stopped


def _check_running(pointer: Pointer) -> None:
    if pointer.state is SeriesState.FAILED:
        raise SeriesFailed(
            f"the series {pointer.series!r} failed in round {pointer.round}: ask its owner for the "
            "cause, and start this site again once it has been restarted"
        )
