"""Follow a series: download and evaluate each model, supervise the trainer and upload its update."""

import shutil
import time
from collections.abc import Callable
from dataclasses import dataclass, replace
from functools import partial
from math import inf
from pathlib import Path
from typing import TypeVar

import typer

from gradsharding.api.pointer import Model, Pointer, SeriesState
from gradsharding.cli.exits import DONE, FAILED
from gradsharding.cli.ui.terminal import format_bytes, format_count, print_error, print_message
from gradsharding.cli.ui.transfer import StepBars
from gradsharding.client.connection.url_access import URLS_EXPIRED
from gradsharding.client.connection.waiting import idle_pause, retry_until_reachable
from gradsharding.client.errors import TooLate
from gradsharding.client.series.assignment import Assignment
from gradsharding.client.series.federation import Federation
from gradsharding.client.series.participation import RoundCounts
from gradsharding.client.sources.conversion import SEPARATOR
from gradsharding.documents.site_failure import Cause, record_failure
from gradsharding.errors import ResourceError, StoreError, StoreRefused, UpdateError
from gradsharding.joining.environment import trainer_environment
from gradsharding.joining.finished_update import FinishedUpdate, UpdateRecord
from gradsharding.joining.local_tensors import LocalTensors
from gradsharding.joining.preflight import Preflight
from gradsharding.joining.process import describe_status, run_trainer
from gradsharding.joining.run_files import RunFiles, TrainingFiles
from gradsharding.joining.trainer_output import read_evaluation, read_metrics
from gradsharding.joining.workspace import Workspace
from gradsharding.model_files.deltas import NonFiniteDelta
from gradsharding.model_files.filesystem import explain_full_disk
from gradsharding.secure.phases import ProtocolError

T = TypeVar("T")

_MAX_BACKOFF_SECONDS = 60.0
_MAX_DIVERGED_ROUNDS = 3
"""Each secure round that a site leaves on a NaN tells the coordinator one bit about its data."""
_UNUSED_EVALUATOR = (
    "ignoring --evaluate: the series has no spec.evaluation, or adds noise and publishes no metrics"
)
_NO_EVALUATOR = "the series asks each site to score its models: pass --evaluate COMMAND"
_EVALUATION_TOO_SLOW = ". Score fewer examples, or ask for a higher spec.evaluation.deadlineSeconds"
_ROUND_TOO_SHORT = (
    ", to leave half of the round's remaining time for training. "
    "Score fewer examples, or ask for a later deadline for each round"
)


@dataclass(frozen=True, slots=True)
class JoinOptions:
    """The options of ``gradsharding join``. ``command`` is ``trainer`` split into arguments."""

    trainer: str
    command: list[str]
    num_examples: int | None
    weighted: bool
    retries: int
    wait_for_restart: bool
    poll_seconds: float
    state_dict: str | None = None
    wait_for_rounds: bool = False
    awaits_file: bool = False
    """Whether to wait for a new invitation file if the URLs have expired."""
    evaluator: tuple[str, ...] = ()
    """The arguments of ``--evaluate``, if it was given."""
    is_secure: bool = False
    """Whether the site has pinned a roster."""
    parallel: int = 4
    keeps_local: bool = False

    @property
    def for_upload(self) -> list[object]:
        """The options that decide, together with the trainer's file, whether an update is valid."""
        return [self.num_examples, self.weighted, self.state_dict]


class TrainerFailed(Exception):
    """The trainer produced no update and has no retries left."""


class JoinLoop:
    """One client's run through a series."""

    def __init__(
        self,
        federation: Federation,
        workspace: Workspace,
        options: JoinOptions,
        preflight: Preflight | None = None,
        bars: StepBars | None = None,
    ) -> None:
        self._federation = federation
        self._workspace = workspace
        self._options = options
        self._preflight = preflight
        self._bars = bars or StepBars()
        self._record = UpdateRecord(workspace)
        self._local = LocalTensors(
            workspace,
            keeps=options.keeps_local,
            is_secure=options.is_secure,
            state_dict=options.state_dict,
        )
        self._crashes = (0, 0)
        """The last round in which the trainer crashed, and how often it did."""
        self._warnings: set[str] = set()
        """The warnings of the last download, which are not repeated in every round."""
        self._received = self._sent = 0
        self._evaluated: Model | None = None
        self._warned_of_evaluation = False
        self._hashing_seconds = 0.0
        self._diverged_rounds = 0
        """Counts since the last upload, so that abandoning a round in between does not reset it."""

    def run(self) -> int:
        """Take part until the series ends or the trainer fails, and return the exit status."""
        try:
            return self._follow()
        except TrainerFailed as error:
            print_error("error", str(error))
            return FAILED
        finally:
            if self._received or self._sent:
                received = format_bytes(self._received)
                sent = format_bytes(self._sent)
                print_message(f"in total: downloaded {received}, uploaded {sent}")
            if self._federation.participation.rounds:
                print_message(_summary(self._federation.participation))

    def _follow(self) -> int:
        poll_seconds = self._options.poll_seconds
        previous = None
        changed = time.monotonic()
        wait = partial(self._federation.wait, poll_seconds=poll_seconds, tell=print_message)
        while True:
            current = self._with_valid_urls(wait)
            if current != previous:
                changed = time.monotonic()
            if current.state is SeriesState.FAILED:
                message = f"series {current.series} failed in round {current.round}"
                if not self._options.wait_for_restart:
                    print_error("error", message)
                    return FAILED
                if current != previous:
                    print_message(f"{message}; waiting for it to restart")
                self._sleep_idle(changed)
            elif current.state is SeriesState.FINISHED:
                # The pointer changes again when the best model is known.
                if previous is None or current != replace(previous, best=current.best):
                    self._finish(current)
                if not self._options.wait_for_rounds:
                    return DONE
                self._sleep_idle(changed)
            else:
                if (roster := current.roster) and (previous is None or previous.roster != roster):
                    names = ", ".join(roster.names)
                    print_message(f"secure aggregation with {names}; threshold {roster.threshold}")
                self._take_part(current)
            previous = current

    def _sleep_idle(self, since: float) -> None:
        options = self._options
        idle_seconds = time.monotonic() - since
        time.sleep(idle_pause(options.poll_seconds, idle_seconds, is_secure=options.is_secure))

    def _finish(self, current: Pointer) -> None:
        print_message(f"series {current.series} finished after round {current.round}")
        self._record.forget()
        self._local.begin(current)
        if current.model is not None:
            if self._download(current):
                self._evaluate(current)
            files = self._workspace
            print_message(f"final model: {files.model} and {files.model_folder}")
        if self._options.wait_for_rounds:
            print_message("waiting for more rounds")

    def _with_valid_urls(self, request: Callable[[], T]) -> T:
        """Repeat a request while an invitation has expired, so that a trained update is kept."""
        is_reported = False
        while True:
            try:
                return request()
            except StoreRefused as error:
                if error.code != URLS_EXPIRED or not self._options.awaits_file:
                    raise
                if not is_reported:
                    print_error("warning", f"{error} Waiting for it; no restart is needed.")
                is_reported = True
            time.sleep(self._options.poll_seconds)

    def _retry(self, request: Callable[[], T]) -> T:
        return self._with_valid_urls(partial(retry_until_reachable, request, print_message))

    def _transfer(self, request: Callable[..., T], step: str) -> T:
        """Run a download or an upload, with progress bars if it takes long."""
        progress = partial(self._bars.report, step)
        with self._bars.showing():
            return self._retry(partial(request, parallel=self._options.parallel, progress=progress))

    def _take_part(self, current: Pointer) -> None:
        self._local.begin(current, resets=self._assignment.reset_state)
        finished = self._record.reusable(current, self._options.for_upload)
        if finished is not None and self._federation.rejection is None:
            # The model was downloaded and evaluated before that update was trained.
            print_message(f"round {current.round}: reusing the finished update {finished.path}")
            self._upload(current, finished)
            return
        if self._preflight is not None:
            self._preflight.check_options(current)
        if current.round == current.restart_round:
            print_message(f"round {current.round}: the series has gone back to an earlier model")
        # The download follows the pointer if the model is gone, and may outlast the round.
        if current.model is not None:
            is_same = self._download(current)
            step = "evaluation" if is_same and self._evaluate(current) else "download"
            if not (is_same and self._is_open(current)):
                print_message(f"round {current.round} closed during the {step}")
                return
        update = self._train(current)
        if update is not None:
            self._upload(current, update)

    def _download(self, current: Pointer) -> bool:
        """Download the current model, and return whether that is still the pointer's."""
        model = current.model
        assert model is not None
        files = self._workspace
        with explain_full_disk(files.folder, "for the model", needed=model.bytes):
            kept = files.prepare_download(model.key)
        if kept:
            print_message(f"moved the model that was already in the working directory to {kept}")
        if self._preflight is not None:  # after that move, since such a model is never deleted
            self._preflight.check_model(current)
        download = partial(
            self._federation.download,
            files.model,
            tell=print_message,
            config_folder=files.model_folder,
            shard_size=files.shard_size,
        )
        done = self._transfer(download, "downloading")
        files.assemble(self._local.insert(current, done), is_secure=self._options.is_secure)
        self._received += done.bytes_received
        of_all = f" for a model of {format_bytes(done.bytes)}"
        is_partial = done.bytes_received < done.bytes
        print_message(
            f"downloaded {format_bytes(done.bytes_received)}{of_all if is_partial else ''}"
        )
        messages = {warning.message for warning in done.warnings}
        for message in sorted(messages - self._warnings):
            print_error("warning", message)
        self._warnings = messages
        # A newer round may start from an identical model.
        is_assigned = self._assignment.round == current.round and self._assignment.model is not None
        return is_assigned and done.etag == model.etag

    def _evaluate(self, current: Pointer) -> bool:
        """Score the downloaded model, once. Returns whether the evaluator ran; failures only warn."""
        options = self._options
        if current.evaluation is None or not options.evaluator:
            # A finished series has nothing left to warn about.
            is_mismatch = bool(current.evaluation or options.evaluator) and not current.has_ended
            if is_mismatch and not self._warned_of_evaluation:
                self._warned_of_evaluation = True
                advice = _NO_EVALUATOR + (" --share-metrics" if current.roster else "")
                print_error("warning", _UNUSED_EVALUATOR if options.evaluator else advice)
            return False
        if current.model == self._evaluated:
            return False
        self._evaluated = current.model
        files = RunFiles(self._workspace)
        files.write_settings(self._assignment)
        seconds, advice = self._evaluation_limit(current)

        def is_needed() -> bool:
            self._is_open(current, is_training=True)  # raises if the member was removed
            return True  # the result counts even after the round has closed

        try:
            status = run_trainer(
                options.evaluator,
                trainer_environment(self._assignment, files),
                is_needed,
                options.poll_seconds,
                option="--evaluate",
                timeout_seconds=seconds,
            )
            if status is None:
                print_error(
                    "warning", f"no evaluation: stopped the evaluator after {seconds:.0f} s{advice}"
                )
            elif status:
                outcome = describe_status(status)
                print_error("warning", f"no evaluation: the evaluator exited with {outcome}")
            else:
                self._submit_evaluation(files.collect_metrics(), current.best_metric)
        except (typer.BadParameter, StoreError, UpdateError) as error:
            print_error("warning", f"no evaluation: {error}")
        return True

    def _evaluation_limit(self, current: Pointer) -> tuple[float, str]:
        """Return the seconds that the evaluator may take, and the advice if it takes longer."""
        # The runner's wait began before the download, so this never stops a result that would count.
        counts_for = current.evaluation_seconds or inf
        half_of_round = self._seconds_left(current) / 2
        if half_of_round < counts_for:
            return half_of_round, _ROUND_TOO_SHORT
        return counts_for, _EVALUATION_TOO_SLOW

    def _seconds_left(self, current: Pointer) -> float:
        """Return the time left for training. It is infinite if there is no deadline left to meet."""
        now = time.time()
        # The first allows for the upload, whose estimated duration may exceed the whole round.
        for deadline in (self._federation.deadline, current.deadline):
            if deadline is not None and deadline > now:
                return deadline - now
        return inf

    def _submit_evaluation(self, file: Path, best_metric: str | None) -> None:
        metrics, count, problems = read_evaluation(file, best_metric)
        for problem in problems:
            print_error("warning", problem)
        count = self._options.num_examples if count is None else count
        if not metrics:
            return
        if self._retry(partial(self._federation.submit_evaluation, metrics, count)):
            scores = ", ".join(f"{name} {value:.4g}" for name, value in metrics.items())
            print_message(f"evaluated the model: {scores}")

    def _is_open(self, current: Pointer, *, is_training: bool = False) -> bool:
        """Check whether an update for the round can still count, or the pointer is unreadable.

        Raises MemberRemoved, which stops the trainer.
        """
        try:
            if is_training:
                latest = self._federation.poll_if_due(self._options.poll_seconds)
            else:
                latest = self._federation.poll(until=time.monotonic())
        except (StoreError, ResourceError):
            return True
        return latest is not None and latest.accepts(current.round)

    @property
    def _assignment(self) -> Assignment:
        assignment = self._federation.assignment
        assert assignment is not None  # every step follows a wait
        if assignment.deadline is None:
            return assignment
        # The update is hashed before its upload, which the federation's estimate does not see.
        return replace(assignment, deadline=assignment.deadline - self._hashing_seconds)

    def _train(self, current: Pointer) -> FinishedUpdate | None:
        """Run the trainer once. Returns its update, or None if it was stopped or will be retried."""
        options = self._options
        self._record.forget()
        self._local.forget_update()
        files = TrainingFiles(self._workspace)
        files.write_settings(self._assignment)
        print_message(f"round {current.round} of {current.rounds}: {options.trainer}")
        environment = trainer_environment(self._assignment, files)
        is_open = partial(self._is_open, current, is_training=True)
        status = run_trainer(options.command, environment, is_open, options.poll_seconds)
        if status is None:
            print_message(f"round {current.round} no longer accepts updates: stopped the trainer")
            # Or the coordinator could reopen a secure round, and rerun one site's trainer at will.
            self._federation.leave_round()
            return None
        if status:
            self._back_off(current, status)
            return None
        update = self._collect(current, files)
        started = time.monotonic()
        self._local.note_update(current, update.path)
        self._record.save(current, update)
        self._local.take_update(current, update.path)
        self._hashing_seconds = time.monotonic() - started
        return update

    def _collect(self, current: Pointer, files: TrainingFiles) -> FinishedUpdate:
        """Return what a successful trainer wrote. Raises TrainerFailed unless it is one update."""
        written = files.collect_updates()
        if not written:
            raise TrainerFailed(
                f"the trainer did not write GRADSHARDING_UPDATE or {self._workspace.update} "
                f"in round {current.round}"
            )
        if len(written) > 1:
            names = " and ".join(map(str, written))
            raise TrainerFailed(
                f"the trainer wrote {names}: have it write only GRADSHARDING_UPDATE"
            )
        metrics, problems = read_metrics(files.collect_metrics(), current.best_metric)
        for problem in problems:
            print_error("warning", problem)
        return FinishedUpdate(written[0], metrics)

    def _back_off(self, current: Pointer, status: int) -> None:
        """Pause before the next attempt. Raises TrainerFailed if the round has no retries left."""
        number = current.round
        count = self._crashes[1] + 1 if self._crashes[0] == number else 1
        self._crashes = number, count
        message = f"the trainer exited with {describe_status(status)} in round {number}"
        message += _lack_of_space(self._workspace.folder, current.model)
        if count > self._options.retries:
            raise TrainerFailed(message)
        print_error("warning", f"{message}; retry {count} of {self._options.retries}")
        time.sleep(min(self._options.poll_seconds * 2 ** min(count - 1, 16), _MAX_BACKOFF_SECONDS))

    def _upload(self, current: Pointer, update: FinishedUpdate) -> None:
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
            print_message(f"round {current.round}: masking the update, then waiting for the others")
        try:
            sent = self._transfer(upload, "uploading")
        except TooLate as error:
            print_message(str(error))
            return
        except (NonFiniteDelta, ProtocolError) as error:
            # A plain round would only exclude such an update, and a secure one has new secrets
            # each time, so the client stays.
            self._record.forget()
            self._federation.leave_round()
            print_error("warning", f"skipping round {current.round}: {error}")
            if isinstance(error, NonFiniteDelta) and self._options.is_secure:
                self._count_divergence()
            skipped = time.monotonic()
            while self._retry(self._federation.poll) == current:
                self._sleep_idle(skipped)
            return
        except UpdateError:
            # Unchanged options must run the trainer again, since it may have been corrected.
            self._record.save_rejection(self._options.for_upload)
            raise
        self._diverged_rounds = 0
        self._local.confirm()
        self._record.save_etag(sent.etag)
        for warning in sent.warnings:
            print_error("warning", warning.message)
        self._sent += sent.bytes_sent
        if sent.bytes_sent:
            print_message(f"round {current.round}: uploaded {format_bytes(sent.bytes_sent)}")
        else:
            print_message(f"round {current.round}: update already uploaded")

    def _count_divergence(self) -> None:
        """Raise TrainerFailed once too many secure rounds in a row had an invalid value."""
        self._diverged_rounds += 1
        if self._diverged_rounds >= _MAX_DIVERGED_ROUNDS:
            message = (
                f"the update had a NaN or a value out of range in {self._diverged_rounds} rounds "
                "in a row. The coordinator sees each dropout, and crafted models could use that "
                "to probe this site's data: find the cause before joining again"
            )
            record_failure(Cause.INVALID, message)  # a restarted pod would let the probing go on
            raise TrainerFailed(message)


def _lack_of_space(folder: Path, model: Model | None) -> str:
    """Return a hint for a crashed trainer's message if an update may not fit on the disk."""
    free = shutil.disk_usage(folder).free
    if model is None or free >= model.bytes:
        return ""
    return (
        f"; {folder} has only {format_bytes(free)} free, "
        f"and an update of the whole model needs {format_bytes(model.bytes)}"
    )


def _summary(counts: RoundCounts) -> str:
    others = {
        "uploaded but not used": counts.left_out,
        "uploaded, but the manifest is unreadable": counts.unknown,
        "no update": counts.rounds - counts.used - counts.left_out - counts.unknown,
    }
    details = "; ".join(f"{label}: {count}" for label, count in others.items() if count > 0)
    rounds = format_count(counts.rounds, "round")
    summary = f"this client's update was used in {counts.used} of {rounds}"
    return f"{summary} ({details})" if details else summary
