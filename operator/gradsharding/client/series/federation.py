"""Take part in a series by following its pointer.

A ``Federation`` is the loop of a site: wait, download, evaluate, upload. It holds one *access*, which
reads the pointer and stores updates, and one *transfer*, which decides what travels. It never asks
which kind it has, and neither calls back into it. The access is fixed by the constructor. The
transfer follows the pointer, except at a site with a pinned roster, which only ever masks.

``upload`` applies to the *current* round: the one that ``wait`` returned, or a newer one whose model
``download`` had to fetch instead. ``assignment`` describes that round to the trainer.
"""

from __future__ import annotations

import inspect
import logging
import os
import time
from dataclasses import replace
from math import inf
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

from gradsharding.api.pointer import Model, Pointer, SeriesState
from gradsharding.client.connection.waiting import (
    POLL_SECONDS,
    Pause,
    PollSchedule,
    TrainingSchedule,
    Waiting,
    warn,
)
from gradsharding.client.download import download
from gradsharding.client.errors import IdentityRequired, TooLate
from gradsharding.client.objects.options import ignore_step_progress, parse_shard_size
from gradsharding.client.series.assignment import Assignment
from gradsharding.client.series.last_wait import LastWait
from gradsharding.client.series.participation import RoundCounts, not_included
from gradsharding.client.series.rejections import is_about_notice, rejection_message, rejection_of
from gradsharding.client.upload import Uploaded, upload
from gradsharding.errors import ObjectGone, StoreRefused, UpdateError
from gradsharding.formats.metadata.metrics import ranking_first
from gradsharding.update_key import update_key
from gradsharding_reducer.document import canonical_json

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Mapping

    from gradsharding.client.connection.access import Access
    from gradsharding.client.connection.waiting import Tell
    from gradsharding.client.download import Downloaded
    from gradsharding.client.series.transfers.base import StepProgress, Transfer
    from gradsharding.client.sources.content import Update
    from gradsharding.documents.invitation import Invitation
    from gradsharding.documents.urls import UrlSet

log = logging.getLogger(__name__)

_NOTHING_TO_SCORE = (
    "this evaluator has nothing to do: a series with noise collects scores only with "
    "spec.template.updates.metrics: Always"
)
_NOT_SHARED = (
    "no evaluation was sent: with secure aggregation, a site shares evaluations only with "
    "--share-metrics, or share_metrics=True"
)


class Federation:
    """One client's connection to a series: wait for a round, download its model, upload an update.

        with Federation(store, "digits/latest.json", client="hospital-7") as federation:
            while not federation.wait().has_ended:
                federation.download("model.safetensors")
                ...                                       # train
                federation.upload(tensors, num_examples=812)

    A client without credentials passes an invitation from ``gradsharding invite``, or a URL file
    from ``gradsharding upload-urls``:

        federation = Federation(urls="hospital-7.json")

    A thread renews an invitation, and rewrites its file, until ``close`` or for as long as the
    object exists. Once the invitation is revoked, every method raises ``MemberRemoved``.

    Args:
        store: The bucket that holds the pointer.
        pointer: The key of the series' pointer.
        client: The name of this client's updates. It must be unique and the same in every round.
        urls: An invitation or URL file, or its ``Invitation`` or ``UrlSet``, instead of the other
            three arguments. A file is reread when it is replaced, and a warning is issued before
            the URLs expire.
        state_dir: For a series with compression or late updates, the folder for a copy of the
            model, the quantization residuals and a record of the last upload. Defaults to the
            user's cache folder. Clients may share it. The files are removed when the series has
            finished.
        identity: For a series with secure aggregation, the file that ``gradsharding keygen`` wrote.
            The rounds that the site has entered are recorded in the folder ``<identity>.state``.
        roster: The fingerprint that ``gradsharding roster`` printed. With it, this client uploads
            only masked updates, whatever the pointer says. The pin is recorded beside an invitation,
            which then sends no plain update, even without this argument.
        share_metrics: With secure aggregation, send metrics and evaluations. They are not masked.
        allow_origins: Origins such as ``https://s3.example:9000`` to accept besides that of the
            delivered invitation. A site with a pinned roster refuses any other, and the rest warn.
        step_progress: Callback receiving (step, bytes_done, total_bytes) from any thread, while the
            site is ``encoding``, ``patching`` or ``masking``.

    Attributes:
        participation: How many rounds used this client's update, as of the last ``wait``.

    Raises:
        TypeError: The arguments are neither ``urls`` alone nor the other three, or only one of
            ``identity`` and ``roster`` is given.
        UpdateError: The client name is invalid.
        ResourceError: The URL file, identity or fingerprint is invalid.
    """

    def __init__(
        self,
        store: Access | None = None,
        pointer: str | None = None,
        *,
        client: str | None = None,
        urls: UrlSet | Invitation | str | os.PathLike[str] | None = None,
        state_dir: str | os.PathLike[str] | None = None,
        identity: str | os.PathLike[str] | None = None,
        roster: str | None = None,
        share_metrics: bool = False,
        allow_origins: Iterable[str] = (),
        step_progress: StepProgress = ignore_step_progress,
    ) -> None:
        # Imported here, so that a program that only uploads or downloads starts quickly.
        from gradsharding.client.series.access.choice import open_credentials, open_urls
        from gradsharding.client.series.config_changes import ConfigChanges
        from gradsharding.client.series.going_back import RestartHold, RestartRecord
        from gradsharding.client.series.scoring_queue import ScoringQueue
        from gradsharding.client.series.transfers.base import TransferSetup
        from gradsharding.client.series.transfers.choice import choose_transfer

        if (urls is None) == (store is None and pointer is None and client is None):
            raise TypeError("a Federation takes either store, pointer and client, or urls alone")
        if (identity is None) != (roster is None):
            raise TypeError("secure aggregation needs both identity and roster")
        pinned = None
        if identity is not None and roster is not None:
            from gradsharding.client.secure.pinned_site import PinnedSite  # loads cryptography

            pinned = PinnedSite(Path(identity).absolute(), roster)
        state_dir = None if state_dir is None else Path(state_dir).absolute()
        self._last_wait = LastWait()
        if urls is None:
            self._access = open_credentials(store, pointer, client, self._last_wait)
        else:
            self._access = open_urls(
                urls, state_dir, self._last_wait, roster=roster, allow_origins=allow_origins
            )
        self.participation = RoundCounts(self._access.client, self._access.manifests)
        self._setup = TransferSetup(
            self._access,
            self.participation,
            self._last_wait,
            state_dir,
            share_metrics,
            step_progress,
        )
        self._transfer = choose_transfer(self._setup, None, pinned)
        self._config_changes = ConfigChanges(self._access.identity, state_dir)
        self._restart = RestartRecord(self._access.identity, state_dir)
        self._hold = RestartHold()
        self._scoring = ScoringQueue(self._access, self._last_wait)
        self._schedule = PollSchedule(time.monotonic, is_secure=pinned is not None)
        self._training = TrainingSchedule(time.monotonic)
        self._latest: Pointer | None = None
        """The last pointer that any method read."""
        self._current: Pointer | None = None
        self._assignment: Assignment | None = None
        self._downloaded: Pointer | None = None
        """The pointer whose model was last downloaded."""
        self._last_awaited: Pointer | None = None
        """The last pointer that ``wait`` read."""
        self._has_reached = False
        self._is_closed = False

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def close(self) -> None:
        """Stop this object's threads, and remove the local files of a series that has finished.

        A site drops out of a secure round that it has not completed. Further calls that would use
        the store raise ValueError. Closing twice is harmless.
        """
        self._is_closed = True
        self._transfer.close()
        self._access.close()

    @property
    def assignment(self) -> Assignment | None:
        """What a trainer needs to know about the current round, or None before the first ``wait``.

        It has the round's ``settings``, and ``reset_state``. ``download`` adds the model's files.
        """
        return self._assignment

    @property
    def deadline(self) -> float | None:
        """When to finish training for the round that ``wait`` returned, or None without one.

        It is a time of this machine's ``time.time``, even if that clock is wrong. It leaves a margin
        for the upload, estimated from the previous one, or before the first from the download.
        """
        if self._current is None:
            return None
        return self._access.estimate.for_round(self._current.deadline)

    @property
    def access(self) -> Access:
        """The pointer's bucket, as of the last ``poll``, for ``upload`` and ``download``."""
        return self._access.store

    @property
    def client(self) -> str:
        """The name of this client's updates."""
        return self._access.client

    @property
    def is_evaluator(self) -> bool:
        """Whether this member has the role Evaluator, as of the last ``poll`` or ``wait``."""
        return self._latest is not None and self._access.is_evaluator(self._latest)

    @property
    def downloaded_pointer(self) -> Pointer | None:
        """The pointer of the model that ``submit_evaluation`` reports on, after a ``download``."""
        return self._downloaded

    @property
    def membership(self) -> tuple[str, ...]:
        """An opaque value that identifies the series and this client's name."""
        return tuple(self._access.identity)

    @property
    def state_folder(self) -> Path:
        """This client's subfolder of ``state_dir``, as of the last ``poll``. It may not exist."""
        return self._setup.state_folder().path

    @property
    def rejection(self) -> str | None:
        """Why the round that ``wait`` returned does not accept this member's stored update.

        Only a site with an invitation learns this. The next ``upload`` replaces the update, unless
        it is masked. None if no rejection is known.
        """
        if self._current is None:
            return None
        number = self._current.round
        cause = rejection_of(number, self._access, self.participation)
        if cause is None or is_about_notice(cause, number, self.participation):
            return None
        return cause

    def poll(self, until: float = inf) -> Pointer | None:
        """Read the pointer once, without waiting for a round.

        Args:
            until: No retry starts after this time of ``time.monotonic``.

        Returns:
            The current pointer, or None if the series has not started.

        Raises:
            ResourceError: The object is not a valid pointer.
            StoreError: The store rejected the request or is unreachable.
        """
        return self.look(until)

    def look(self, until: float = inf) -> Pointer | None:
        """Read the pointer once; the same as ``poll``."""
        self._check_open()
        self._latest = self._access.read_pointer(until)
        return self._latest

    def poll_if_due(self, poll_seconds: float = POLL_SECONDS) -> Pointer | None:
        """Follow the pointer while training. Most calls make no request, and none is retried.

        The pause between reads is a third of the time since the round was entered, or since its
        deadline, and at most 30 s.

        Args:
            poll_seconds: The pause between the calls. If it is given, every call reads the pointer.

        Returns:
            The pointer as of the last read, or None if there was none.

        Raises:
            MemberRemoved: The invitation was revoked.
            ResourceError: The object is not a valid pointer.
            StoreError: The store rejected the request or is unreachable.
        """
        self._check_open()
        deadline = None if self._latest is None else self._latest.deadline
        if self._training.take_read(poll_seconds, self._access.estimate.seconds_past(deadline)):
            return self.poll(until=time.monotonic())
        self._access.check_membership(until=time.monotonic())
        return self._latest

    def wait(
        self,
        *,
        timeout_seconds: float = inf,
        poll_seconds: float = POLL_SECONDS,
        tell: Tell = warn,
        more_rounds: bool = False,
    ) -> Pointer:
        """Wait for a round that needs an update from this client, or for the end of the series.

        A failed round that is retried is returned again if it has no usable update from this
        client. If the store is unreachable, this retries until ``timeout_seconds`` expires. Without
        a timeout it retries indefinitely, unless the store has never responded, which usually
        indicates a wrong endpoint.

        With sampling, this skips the rounds that do not sample the client, and says so to ``tell``.

        With late updates, this first waits until the client's last update has been used, has been
        refused or has expired, even if it was uploaded before a restart.

        With secure aggregation, the site enters the round that is returned, and exchanges keys in a
        thread. It skips a round that it entered before a restart, or that has started without it.

        An evaluator waits for a model instead: the pointer describes the oldest one that it has not
        downloaded and can still score in time, whose round may be over. The final model comes last,
        with ``has_ended``.

        Args:
            timeout_seconds: How long to wait.
            poll_seconds: The longest pause between reads of the pointer, which is read more often
                while the next round is due. After five minutes without a change, the default grows
                slowly to 10 s. With secure aggregation, it also limits the pauses in an open phase.
            tell: Callback receiving one message per outage, the reason if a round did not use this
                client's update, and warnings about its URLs. By default they are logged.
            more_rounds: If the series has finished, keep waiting until ``spec.rounds`` is raised.

        Returns:
            The pointer. Its ``has_ended`` is true if the series is over.

        Raises:
            TimeoutError: No round accepted updates in time.
            RosterChanged: The round's roster is not the pinned one.
            ResourceError: The object is not a valid pointer, or only one of the series and this
                client uses secure aggregation.
            StoreError: The store rejected a request or stayed unreachable.
        """
        return _sleep_through(self.waiting(timeout_seconds, poll_seconds, tell, more_rounds))

    def waiting(
        self, timeout_seconds: float, poll_seconds: float, tell: Tell, more_rounds: bool = False
    ) -> Waiting:
        """Return the state of one ``wait``, for callers that do their own sleeping."""
        self._last_wait.tell = tell
        self._last_wait.poll_seconds = poll_seconds

        def look(until: float) -> Pointer | Pause:
            found = self._next(until, more_rounds)
            if isinstance(found, Pointer):
                self._begin(found)
                self._schedule.record_round(self.participation.estimate_sites(found))
            return found

        return Waiting(
            look,
            timeout_seconds,
            poll_seconds,
            tell,
            reached=self._has_reached,
            schedule=self._schedule,
        )

    def _next(self, until: float, more_rounds: bool) -> Pointer | Pause:
        """Return the pointer if this site should act on it, or else the reason to wait."""
        client = self._access.client
        pointer = self.look(until)
        self._has_reached = True
        if pointer is None:
            return Pause("the series has not started")
        if self._current is not None and pointer != self._last_awaited and not pointer.has_ended:
            self._schedule.record_change()
        self._last_awaited = pointer
        transfer = self._transfer_for(pointer)
        transfer.observe(pointer)
        needs_urls = pointer.state is not SeriesState.FAILED and not pointer.rests(client)
        if needs_urls and not self._access.covers(pointer):
            return Pause(f"the access document of {client} does not cover round {pointer.round}")
        if unused := self.participation.observe(pointer, self._access.store):
            self._last_wait.report(unused)
        if pointer.rests(client):
            not_sampled = f"{client} is not sampled for round {pointer.round}"
            self._last_wait.report(not_sampled)
            return Pause(not_sampled)
        if rejected := rejection_message(pointer, self._access, self.participation):
            self._last_wait.report(rejected)
        if self._hold.applies(pointer, self._access.store):
            return Pause(f"the series has gone back, and round {pointer.restart_round} is not open")
        if more_rounds and pointer.state is SeriesState.FINISHED:
            return Pause(f"the series finished after round {pointer.round}")
        if self.is_evaluator:
            if pointer.model is not None and pointer.evaluation is None:
                self._last_wait.report(_NOTHING_TO_SCORE)
            return self._scoring.next_model(pointer) or Pause("no model awaits an evaluation")
        if pointer.has_ended:
            return pointer
        pending = self.participation.pending_round
        if pending is not None and pending < pointer.round:
            return Pause(f"the update of {client} for round {pending} may still be used")
        if pointer.state is not SeriesState.COLLECTING:
            return Pause(f"round {pointer.round} is {pointer.state}")
        return transfer.enter(pointer, until)

    def _transfer_for(self, pointer: Pointer) -> Transfer:
        if not self._transfer.suits(pointer):
            from gradsharding.client.series.transfers.choice import choose_transfer

            self._transfer.close()
            self._transfer = choose_transfer(self._setup, pointer)
        return self._transfer

    def _begin(self, pointer: Pointer) -> None:
        """Make a pointer's round the current one. A repeated ``wait`` keeps the downloaded files."""
        previous = self._current
        self._current = pointer
        self._training = TrainingSchedule(time.monotonic)
        settings = pointer.trainer_settings
        assignment = Assignment(
            pointer.round,
            pointer.rounds,
            pointer.content,
            self.deadline,
            reset_state=self._restart.needs_reset(pointer),
            settings_json=canonical_json(settings).decode() if settings else None,
        )
        if self._assignment is not None and _has_same_model(previous, pointer):
            files = self._assignment
            assignment = replace(assignment, model=files.model, config_folder=files.config_folder)
        self._assignment = self._transfer.describe(assignment)

    def _check_open(self) -> None:
        if self._is_closed:
            raise ValueError("this Federation is closed: create another one")

    def _current_round(self) -> Pointer:
        self._check_open()
        return self._current or self.wait()

    def download(
        self,
        path: str | os.PathLike[str],
        *,
        best: bool = False,
        tell: Tell = warn,
        wait_for_turn: bool = True,
        **options: Any,
    ) -> Downloaded:
        """Download the model that the current round starts from, or the final one at the end.

        The model is verified against the pointer. Calls ``wait`` if it has not been called yet.
        If the model was deleted and the pointer names a newer one, that is downloaded instead, and
        ``upload`` applies to the round that starts from it; with secure aggregation, only
        ``wait`` starts a round. In a compressed series, it is rebuilt from patches if possible.

        Args:
            path: The destination file or folder.
            best: Download the best model so far instead, without waiting. This needs a series with
                ``spec.best`` and members, and does not affect ``upload`` or ``submit_evaluation``.
            tell: Callback receiving the reason if the model does not include this client's update,
                or if patches cannot be used, and the names of config files that have changed. By
                default it is logged as a warning.
            wait_for_turn: If the series has moved on to a round that does not sample this client,
                and the model is no longer readable, wait for the next round that does.
            **options: Options of ``gradsharding.client.download``, such as ``shard_size``.

        Returns:
            The downloaded model.

        Raises:
            TypeError: An option is unknown.
            ValueError: ``shard_size`` is invalid.
            TooLate: The client would have to wait, but ``wait_for_turn`` is false.
            ResourceError: The pinned roster does not allow the model's config files or tensors.
            ObjectGone: The series has no such model yet, or the pointer's model does not exist.
            StoreError: Verification failed, or the store rejected a request or is unreachable.
        """
        _validate_options(download, options)
        if options.get("shard_size") is not None:
            options["shard_size"] = parse_shard_size(options["shard_size"])
        if best:
            return self._download_best(path, options)
        try:
            pointer = self._current_round()
        except IdentityRequired:
            if (seen := self.look()) is None:
                raise
            pointer = seen  # anyone with access may read the model
        if self._access.is_evaluator(pointer):
            pointer, done = self._download_unscored(pointer, path, tell, options)
        else:
            pointer, done = self._download_latest(pointer, path, tell, options, wait_for_turn)
        self._config_changes.observe(done, options.get("config_folder"), tell)
        self._downloaded = pointer
        is_new = pointer != self._current and not pointer.rests(self.client)
        if is_new and (entered := self._transfer.follow(pointer)):
            self._begin(entered)
        if self._assignment is not None and _has_same_model(self._current, pointer):
            folder = options.get("config_folder")
            with_files = replace(
                self._assignment,
                deadline=self.deadline,
                model=done.path.absolute(),
                config_folder=None if folder is None else Path(folder).absolute(),
            )
            self._assignment = self._transfer.describe(with_files)
        last_ended = pointer.round if pointer.state is SeriesState.FINISHED else pointer.round - 1
        for key, reason in done.left_out.items():
            from gradsharding.formats.names import is_of  # loads numpy

            is_own = is_of(self._access.client, key, pointer.prefix)
            if is_own and not is_about_notice(reason, last_ended, self.participation):
                self._last_wait.report(not_included(key, reason), tell)
        return done

    def _download_best(self, path: str | os.PathLike[str], options: dict[str, Any]) -> Downloaded:
        pointer = self.poll()
        model, config = best_model(pointer)
        assert pointer is not None
        return self._transfer.download_best(pointer, model, path, {"config": config, **options})

    def _download_unscored(
        self, pointer: Pointer, path: str | os.PathLike[str], tell: Tell, options: dict[str, Any]
    ) -> tuple[Pointer, Downloaded]:
        """Download an evaluator's model, or the next one if it is gone."""
        while (model := pointer.model) is not None:
            try:
                if self._latest is not None and self._latest.model == model:
                    done = self._transfer.download(pointer, path, tell, options)
                else:  # only the latest patches are readable
                    whole = {"config": pointer.config, **options}
                    done = self._transfer.download_best(pointer, model, path, whole)
            except (ObjectGone, StoreRefused) as error:
                if not _is_gone(error) or self._await_access(tell).model == model:
                    raise
                tell(f"{model.key} was not scored, because it is no longer available")
                self._scoring.skip(model)
                pointer = self.wait(poll_seconds=self._last_wait.poll_seconds, tell=tell)
                continue
            self._scoring.take(model)
            return pointer, done
        raise ObjectGone(f"The series {pointer.series!r} has no model to score.", 404)

    def _download_latest(
        self,
        pointer: Pointer,
        path: str | os.PathLike[str],
        tell: Tell,
        options: dict[str, Any],
        wait_for_turn: bool,
    ) -> tuple[Pointer, Downloaded]:
        """Download a pointer's model, or that of a newer pointer if it is gone."""
        while pointer.model is not None:
            started = time.monotonic()
            try:
                done = self._transfer_for(pointer).download(pointer, path, tell, options)
            except (ObjectGone, StoreRefused) as error:
                latest = self.look() if _is_gone(error) else None
                if latest is not None and not self._access.covers(latest):
                    # The next pointer is about to be written, or this one has another sample.
                    latest = self._await_access(tell, wait_for_turn)
                if latest is None or latest.model in (None, pointer.model):
                    raise
                log.info("the model is gone: following the series to round %d", latest.round)
                pointer = latest
                continue
            self._access.estimate.record_download(started)
            _log_transfer(pointer, "downloaded", done.bytes_received, started)
            return pointer, done
        raise ObjectGone(
            f"The series {pointer.series!r} has no initial model: start from your own model in "
            f"round {pointer.round}.",
            404,
        )

    def _await_access(self, tell: Tell, wait_for_turn: bool = True) -> Pointer:
        """Wait for a pointer that the access covers. Unlike ``wait``, this enters no round."""

        def look(until: float) -> Pointer | Pause:
            pointer = self.look(until)
            if pointer is not None and (pointer.has_ended or self._access.covers(pointer)):
                return pointer
            if pointer is not None and pointer.rests(self.client):
                not_sampled = f"{self.client} is not sampled for round {pointer.round}"
                if not wait_for_turn:
                    raise TooLate(f"{not_sampled}: wait for its next round")
                self._last_wait.report(not_sampled, tell)
                return Pause(not_sampled)
            return Pause("the access document is for another round than the pointer")

        poll_seconds = self._last_wait.poll_seconds
        waiting = Waiting(look, inf, poll_seconds, tell, reached=True, schedule=self._schedule)
        return _sleep_through(waiting)

    def submit_evaluation(
        self, metrics: Mapping[str, Any], num_examples: float | None = None
    ) -> bool:
        """Report how the last downloaded model scores on this site's data.

        Call it before training, and for the final model. The result arrives even if the update
        does not.

        Args:
            metrics: Up to 16 numbers, such as ``{"accuracy": 0.94}``. Invalid ones are dropped.
            num_examples: The size of the test set, which weights this site in the mean.

        Returns:
            Whether the evaluation was stored. If the series has no ``spec.evaluation``, takes no
            more evaluations of the model, or no metric is valid, or if it uses secure aggregation
            and ``share_metrics`` is not set, the ``tell`` of the last ``wait`` receives the reason.
            The same holds for an evaluator that has missed the model's deadline.

        Raises:
            UpdateError: ``num_examples`` is invalid.
            StoreError: The store rejected a request or is unreachable.
        """
        # Imported here, because it loads numpy.
        from gradsharding.client.series.evaluating import late_message, send_evaluation

        self._check_open()
        pointer = self._downloaded or self._current_round()
        if not self._transfer.may_send_metrics(pointer):
            self._last_wait.report(_NOT_SHARED)
            return False
        access = self._access
        tell = self._last_wait.tell
        if self._scoring.seconds_late(pointer) > 0:
            self.look()  # the coordinator may have extended the deadline
        # A late score is sent too, because a runner that has been offline still takes it.
        if not send_evaluation(access.store, pointer, access.client, metrics, num_examples, tell):
            return False
        seconds_late = self._scoring.seconds_late(pointer)
        if seconds_late > 0:
            tell(late_message(pointer, seconds_late))
        return seconds_late <= 0

    def upload(self, update: Update, **options: Any) -> Uploaded:
        """Upload this client's update for the round that ``wait`` returned.

        The update is first checked against the round's model. It is rejected if the round would
        certainly reject it; other differences are issued as a ``ModelWarning``.

        Tensors that the series does not aggregate (``updates.tensors``) are not sent.

        If ``num_examples`` is 0, here or in a safetensors file, this calls ``sit_out`` instead, and
        the result has ``sat_out``.

        An update that the round has rejected (see ``rejection``), or that an earlier attempt of
        the round could not use, is replaced. If this client cannot read the bucket, any other
        update that it uploaded before a restart is kept.

        In a compressed series, the quantized difference from the round's model is uploaded. With
        late updates, the difference is uploaded even after the round has closed, for as long as a
        later round can use it.

        With secure aggregation, the masked difference is uploaded with the roster's weight, and the
        call returns once the other sites have uploaded too and this one has revealed its shares.
        It needs a ``download`` of the round's model first. After a ``StoreError``, call it again: it
        resends the same bytes, whatever ``update`` is.

        Args:
            update: Tensors, a file, or a folder with a checkpoint.
            **options: Options of ``gradsharding.client.upload``, such as ``num_examples`` and
                ``metrics``.

        Returns:
            The stored update, and any warnings.

        Raises:
            TypeError: An option is unknown.
            TooLate: The round no longer accepts updates.
            UpdateError: A round would reject the update, or it changed during the upload. With
                secure aggregation, also if a value is NaN or beyond the roster's range.
            ProtocolError: The coordinator violated the protocol of secure aggregation. The site has
                left the round.
            StoreError: The store rejected a request or is unreachable.
        """
        from gradsharding.client.series.no_examples import has_no_examples  # loads numpy

        _validate_options(upload, options)
        pointer = self._current_round()
        if has_no_examples(update, options.get("num_examples")):
            self.sit_out()
            return Uploaded(update_key(pointer.prefix, self.client), 0, "", 0, sat_out=True)
        if self._access.is_evaluator(pointer):
            raise UpdateError(
                f"{self.client!r} has the role Evaluator, so no round takes its update: call "
                "submit_evaluation instead, or ask the series' owner to change the role"
            )
        self._restart.record_training(pointer)  # even if the update turns out to be too late
        if "metrics" in options:
            options["metrics"] = ranking_first(options["metrics"], pointer.best_metric)
        started = time.monotonic()
        assert self._assignment is not None
        sent = self._transfer_for(pointer).upload(pointer, self._assignment, update, options)
        self._schedule.record_upload()
        _log_transfer(pointer, "uploaded", sent.bytes_sent, started)
        return sent

    def sit_out(self) -> None:
        """Send no update for the round that ``wait`` returned, and tell it not to wait for one.

        The site does not count toward ``minCount``. ``wait`` returns the round again only if it is
        retried. An update that the site has already delivered stays.

        Raises:
            TooLate: The round no longer accepts updates.
            StoreError: The store rejected a request or is unreachable.
        """
        pointer = self._current_round()
        self._transfer_for(pointer).sit_out(pointer)
        self._schedule.record_upload()
        log.info("round %d: this site sits it out", pointer.round)

    def leave_round(self) -> None:
        """Drop out of the current round of secure aggregation. Any thread may call this.

        The round's thread stops, and an ``upload`` that is waiting for other sites ends. Both also
        stop by themselves when the round is over. Without secure aggregation, this does nothing.

        A thread sends the coordinator a notice, so that the other sites need not wait for this one.
        The call neither waits for that nor raises; ``close`` waits for up to 2 s.
        """
        self._transfer.leave()


def best_model(pointer: Pointer | None) -> tuple[Model, tuple[str, ...]]:
    """Return a pointer's best model, and the config files that no manifest lists for it.

    Raises ObjectGone.
    """
    if pointer is None or pointer.best is None:
        raise ObjectGone(
            "The series has published no best model: it needs spec.best and spec.members, and a "
            "model that has been scored.",
            404,
        )
    return pointer.best, pointer.config if pointer.best == pointer.model else ()


def _validate_options(function: Callable[..., object], options: Iterable[str]) -> None:
    """Reject unknown options before any waiting. A compressed series may never call ``function``."""
    known = [
        name
        for name, parameter in inspect.signature(function).parameters.items()
        if parameter.kind is parameter.KEYWORD_ONLY and name != "pointed"  # set from the pointer
    ]
    for name in options:
        if name not in known:
            raise TypeError(
                f"Federation.{function.__name__}() got an unexpected keyword argument {name!r}: "
                f"the options are {', '.join(known)}"
            )


def _is_gone(error: ObjectGone | StoreRefused) -> bool:
    # Without ListBucket, AWS denies access to an object that does not exist.
    return isinstance(error, ObjectGone) or error.code == "AccessDenied"


def _sleep_through(waiting: Waiting) -> Pointer:
    while isinstance(found := waiting.look(), float):
        time.sleep(found)
    return found


def _has_same_model(earlier: Pointer | None, later: Pointer) -> bool:
    """Check whether two pointers are of one round, which starts from one model."""
    return earlier is not None and (earlier.round, earlier.model) == (later.round, later.model)


def _log_transfer(pointer: Pointer, action: str, size: int, started: float) -> None:
    seconds = time.monotonic() - started
    log.info("round %d: %s %d bytes in %.1f s", pointer.round, action, size, seconds)
