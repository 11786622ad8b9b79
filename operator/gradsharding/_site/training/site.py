"""Run a PyTorch training loop as a site of a series.

Every rank runs this code, and takes the same path through it: whatever decides a branch either is
an argument of the user's call, or comes from rank 0 through ``Ranks.from_first``.
"""

from __future__ import annotations

import os
import time
from contextlib import contextmanager, nullcontext
from dataclasses import asdict
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any, Self

import torch

from gradsharding._shared.documents.site_failure import record_error, recording_usage_errors
from gradsharding._site.federation.federation import Federation
from gradsharding._site.in_process.messages import log, report, tell
from gradsharding._site.in_process.offer import Offer
from gradsharding._site.in_process.participant import Participant
from gradsharding._site.training.class_weights import keeping_class_weights
from gradsharding._site.training.current_round import Round
from gradsharding._site.training.exchange import Exchange, Interrupted
from gradsharding._site.training.invitation import INVITATION_VARIABLE, announce
from gradsharding._site.training.open_sites import OpenSite
from gradsharding._site.training.pace import OVERLAP_SHARE, Pace, validate_overlap_share
from gradsharding._site.training.ranks import join_ranks
from gradsharding._site.training.reset import CarriedState
from gradsharding._site.training.setups import check_setup
from gradsharding._site.training.weights import Weights
from gradsharding.errors import ResourceError, SettingsError
from gradsharding.formats.header import listed

if TYPE_CHECKING:
    from collections.abc import Callable, Iterable, Iterator, Mapping
    from types import TracebackType

    from gradsharding._shared.documents.invitation import Invitation
    from gradsharding._shared.documents.urls import UrlSet
    from gradsharding._site.training.exchange import Step
    from gradsharding._site.transport.connection.access import Access

_WAIT_SECONDS = 1.0
"""The longest that rank 0 waits for its thread before it contacts the other ranks again."""
_STOP = "stop"
_MERGE = "merge"

_OVERLAP_IS_NOT_SECURE = (
    "overlap=True cannot be used with secure aggregation, whose masks must cover the model that "
    "training started from: remove overlap"
)
_OVERLAP_CANNOT_EVALUATE = (
    "overlap=True cannot be used with evaluation, because the live model is never the global one: "
    "remove overlap, or ask the series' owner to remove spec.evaluation"
)
_OVERLAP_NEEDS_EVERY_ROUND = (
    "overlap=True cannot be used with sampling, because the site would train ahead for a round that "
    "may not sample it: remove overlap, or ask the series' owner to remove spec.sampling"
)
_SCORES_OWN_MODEL = (
    "the weights have changed since the global model was loaded, so these scores would be filed "
    "under a model that did not earn them: call submit_evaluation before training in each round, "
    "and pass later scores to submit as metrics. If you adapt each global model on purpose before "
    "scoring it, pass adapted=True"
)
_EVALUATOR_CANNOT_TRAIN = (
    "this member has the role Evaluator, so no round takes its update: loop over Site.models(), "
    "omit the train_dataset of a Hugging Face Trainer, or ask the series' owner to change the role"
)
_TRAINER_HAS_ROUNDS = (
    "only a member with the role Evaluator may just score, and rounds wait for this one: loop over "
    "Site.rounds(), give federate's Trainer a train_dataset, or ask the series' owner to change the "
    "role"
)
_STARTED_PER_ROUND = (
    "--exec starts this script for one round, but Site and federate follow the whole series "
    "themselves: run the script directly, with GRADSHARDING_INVITATION set, or with simulate --script"
)
_NO_DEADLINE = (
    "the first round is still open. Without --deadline, should_stop() never ends a round. If your "
    "script relies on it, limit its steps, or start another trial with --deadline"
)
_MERGES_LATE = (
    "with overlap=True, this loop merges each global model only at the end of the next round, "
    "which can ruin the accuracy: take several steps per round and call round.should_stop() after "
    "each, or remove overlap"
)


class Site:
    """A training loop's part in a series. The model, its optimizer and its schedule stay in memory.

        with Site(model, optimizer=optimizer) as site:  # reads GRADSHARDING_INVITATION
            for round in site.rounds():
                for batch in batches:
                    loss = step(model, batch)
                    if round.should_stop():
                        break
                site.submit(num_examples=812, metrics={"loss": loss})

    With ``torch.distributed``, the site consists of all ranks of the default process group, and
    each must make the same calls. Only rank 0 talks to the store and reads the access arguments.
    Under ``gradsharding simulate``, the trial's own take their place.

    A new site closes one that the same thread has left open for the same series and name.

    Args:
        model: The module, with any of DistributedDataParallel, FSDP2, ``torch.compile`` and PEFT.
        urls: An invitation or URL file, as for ``Federation``. Without it and ``store``, the file
            that ``GRADSHARDING_INVITATION`` names.
        optimizer: The optimizer. Its state is discarded after a NaN, and as ``Round.reset_state``
            describes.
        scheduler: The learning rate scheduler, which a secure series may have to rewind.
        overlap: Keep training while an update is uploaded and aggregated.
        overlap_share: With overlap, the share of a round's steps after which ``should_stop`` waits
            for the global model. A round is taken to have as many steps as the previous one.
        store: The bucket that holds the pointer, for a site with credentials.
        pointer: The key of the series' pointer, with ``store``.
        client: The site's name, with ``store``.
        state_dir: The folder for rank 0's copies of the model and the update. Defaults to
            ``GRADSHARDING_STATE_DIR``, or else the user's cache folder. Sites may share it.
        identity: For secure aggregation, the key file. Defaults to ``GRADSHARDING_IDENTITY``.
        roster: For secure aggregation, the fingerprint. Defaults to ``GRADSHARDING_ROSTER``.
        share_metrics: With secure aggregation, send metrics and evaluations. They are not masked.
        allow_origins: Further origins to accept in an invitation, as for ``Federation``.
        clock: Returns the Unix time that ``should_stop`` compares with a deadline.

    Attributes:
        is_secure: Whether the site has pinned a roster.

    Raises:
        SettingsError: No series is specified, the model uses DeepSpeed or FSDP1, the optimizer
            keeps its own copy of the weights, ``overlap`` is combined with secure aggregation, or
            ``--exec`` has started the script.
        TypeError: The access arguments do not fit together.
        ValueError: ``overlap_share`` is not above 0 and at most 1.
        ResourceError: The invitation, identity or fingerprint is invalid.
    """

    def __init__(
        self,
        model: torch.nn.Module,
        urls: UrlSet | Invitation | str | os.PathLike[str] | None = None,
        *,
        optimizer: torch.optim.Optimizer | None = None,
        scheduler: torch.optim.lr_scheduler.LRScheduler | None = None,
        overlap: bool = False,
        overlap_share: float = OVERLAP_SHARE,
        store: Access | None = None,
        pointer: str | None = None,
        client: str | None = None,
        state_dir: str | os.PathLike[str] | None = None,
        identity: str | os.PathLike[str] | None = None,
        roster: str | None = None,
        share_metrics: bool = False,
        allow_origins: Iterable[str] = (),
        clock: Callable[[], float] = time.time,
    ) -> None:
        with recording_usage_errors():
            check_setup(model, optimizer)
            validate_overlap_share(overlap_share)
        if os.environ.get("GRADSHARDING_TRIAL"):
            # Under `gradsharding simulate`, a script must not join the real series that it names.
            urls = store = pointer = client = state_dir = identity = roster = None
        if urls is None and store is None:
            urls = os.environ.get(INVITATION_VARIABLE) or None
        state_dir = state_dir or os.environ.get("GRADSHARDING_STATE_DIR") or None
        identity = identity or os.environ.get("GRADSHARDING_IDENTITY") or None
        roster = roster or os.environ.get("GRADSHARDING_ROSTER") or None
        self._model = model
        self._overlaps = overlap
        self._overlap_share = overlap_share
        self._warns_of_late_merge = overlap_share < 1
        self._should_interrupt: Callable[[], bool] | None = None
        """Set by ``federate``. If it is true on rank 0, a wait raises ``Interrupted``."""
        self._on_first_model: Callable[[Offer], None] | None = None
        """Set by ``federate``. It is called once the first global model is loaded."""
        self._may_await_deadline = bool(os.environ.get("GRADSHARDING_TRIAL"))
        """Whether a trial's first round may last forever. ``federate`` counts its steps instead."""
        self._entry: OpenSite | None = None
        self._exchange: Exchange | None = None
        self._federation: Federation | None = None
        self._pace = Pace(clock)
        self._offer: Offer | None = None
        """The last global model that has arrived."""
        self._round: Round | None = None
        """The round that is being trained, until it is submitted."""
        self._is_uploading = False
        """Without overlap, whether ``submit`` has yet to see the end of its upload."""
        self._started_early = False
        """With overlap, whether the round started before its global model had arrived."""
        self._is_exchanging = False
        """With overlap, whether a snapshot is waiting for its global model."""
        self._has_gone_back = False
        """With overlap, whether the last global model has voided the training, and is not loaded."""
        self._is_previewed = False
        """Whether the first global model has arrived, and is not loaded yet."""
        self._has_finished = False
        self._is_closed = False
        self._ranks = join_ranks()
        self._carried = CarriedState(model, optimizer, scheduler, self._ranks)
        self._weights = Weights(model, self._ranks)

        def connect() -> tuple[bool, list[str]]:
            is_secure = roster is not None
            if os.environ.get("GRADSHARDING_UPDATE"):
                raise SettingsError(_STARTED_PER_ROUND)
            if urls is None and store is None:
                raise SettingsError(
                    "no series is specified: pass the file from `gradsharding invite`, or set "
                    "GRADSHARDING_INVITATION to its path"
                )
            if is_secure and overlap:
                raise SettingsError(_OVERLAP_IS_NOT_SECURE)
            if is_secure and optimizer is None:
                tell("without optimizer=, discard its state yourself if round.reset_state is set")
            federation = Federation(
                store,
                pointer,
                client=client,
                urls=urls,
                state_dir=state_dir,
                identity=identity,
                roster=roster,
                share_metrics=share_metrics,
                allow_origins=allow_origins,
            )
            self._federation = federation
            participant = Participant(
                federation,
                is_secure=is_secure,
                shares_metrics=share_metrics,
                awaits_file=isinstance(urls, str | os.PathLike) and Path(urls).is_file(),
            )
            self._exchange = Exchange(participant)
            announce(federation.client, urls)
            folder = str(Path(state_dir).resolve()) if state_dir else ""
            return is_secure, [folder, *federation.membership]

        with self._ending_on_error():
            is_secure, place = self._ranks.from_first("Site", connect)
            self.is_secure: bool = is_secure
            self._entry = OpenSite(place, self, self._exchange)

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        if error is None:
            self.close()
        else:
            self._end(error)

    def close(self) -> None:
        """Stop the site's threads, and delete its files. Closing twice is harmless.

        With overlap, this first completes the upload of a submitted update. A site drops out of a
        secure round that it has not completed, and undoes that round as for ``Round.reset_state``.
        """
        if self._is_closed:
            return
        self._should_interrupt = None
        if self._offer is not None and not self._offer.is_final:
            number = self._offer.round if self._round is None else self._round.number
            self._tell(
                f"this site leaves the series in round {number} of {self._offer.rounds}, and its "
                "model is not the final global model"
            )
        with self._ending_on_error():
            if self._is_exchanging:
                # The last step is the wait for the next model, which is no longer needed.
                self._await_result("close", but_last=1)
            elif self._is_uploading:
                self._await_result("close")
        self._end(None)

    @property
    def wants_evaluation(self) -> bool:
        """Whether the series asks for scores of the last loaded model, and the site shares them."""
        return self._offer is not None and self._offer.wants_evaluation and not self._overlaps

    @property
    def settings(self) -> dict[str, Any]:
        """The ``spec.trainerSettings`` that came with the last global model, which may be empty.

        They equal ``Round.settings``, except that with overlap they change when a model arrives.
        """
        return {} if self._offer is None else self._offer.settings

    def rounds(self) -> Iterator[Round]:
        """Load each global model in place, and yield its round. At the end, load the final model.

        Tensors that the series does not aggregate, or that the global model lacks, are left alone.
        If the loop's body ends without ``submit``, the site skips that round.

        With overlap, a round starts as soon as the previous one is submitted. Its global model is
        merged later, by ``should_stop`` or ``submit``. If the series has gone back, that round
        is stopped and sends nothing, and the next one starts from the global model itself.

        Raises:
            SeriesFailed: The series has failed.
            MemberRemoved: The invitation was revoked.
            RankFailed: Another rank has failed or was killed.
            UpdateError: The global model does not match this one.
            SettingsError: The site uses overlap in a series with evaluations or sampling, or the
                member is an evaluator.
            ResourceError: The roster is not the pinned one, or the pointer is invalid.
            StoreError: The store rejected a request, or has never responded.
            OSError: Rank 0's disk is too small.
        """
        while not self._has_finished:
            with self._ending_on_error():
                self._round = self._next_round()
            if self._round is None:
                self._has_finished = True
                self._report("the series has finished, and its final model is loaded")
            else:
                self._report(f"training round {self._round.number} of {self._round.rounds}")
                self._started_early = self._is_exchanging
                self._pace.start_round()
                yield self._round

    def models(self) -> Iterator[int]:
        """As an evaluator, load each global model in place, and yield its number.

            for number in site.models():
                site.submit_evaluation({"accuracy": score(model)})

        A model has the number of the round that wrote it. The initial and final ones are included.
        In a series without rounds, every member may call this.

        Raises:
            SettingsError: The member is not an evaluator, or the site uses overlap.
            GradsShardingError: The site has ended, as ``rounds`` describes.
        """
        previous = None
        while not self._has_finished:
            with self._ending_on_error():
                offer = self._fetch_model(as_evaluator=True)
                self._load(offer)
            self._has_finished = offer.is_final
            # A series whose last round failed ends with a model that it has offered before.
            if offer.model_number is not None and offer.model_number != previous:
                previous = offer.model_number
                self._report(f"scoring model {offer.model_number} of {offer.rounds}")
                yield offer.model_number

    def submit(self, *, num_examples: int | None, metrics: Mapping[str, Any] | None = None) -> None:
        """Upload the model as this round's update. With overlap, only save it before returning.

        If the round has closed without this site, that is logged, and the loop continues. The
        arguments are those of rank 0, and stand for the whole site.

        Args:
            num_examples: The update's weight. None suffices if the series does not weight by it.
                With 0, the site skips the round.
            metrics: Up to 16 numbers to report, such as ``{"loss": 0.31}``.

        Raises:
            RuntimeError: No round is being trained, or it has been submitted already.
            UpdateError: The round would reject the update, or it would lack what was trained.
            GradsShardingError: The site has ended, as ``rounds`` describes.
        """
        self._check_open()
        if self._round is None:
            raise RuntimeError(
                "there is no round to submit: call submit once in each pass of "
                "`for round in site.rounds()`"
            )
        with self._ending_on_error():
            if self._is_exchanging:
                self._merge()
            self._round = None
            self._may_await_deadline = False
            offer = self._offer
            assert offer is not None
            if offer.is_final:
                self._tell("the series has finished without this site's last training")
                return
            if self._has_gone_back:
                self._tell("the series has gone back, so this site's last training is not sent")
                return
            self._warn_of_late_merge()
            started = time.monotonic()
            self._weights.save(offer, num_examples)
            self._pace.saving_seconds = time.monotonic() - started
            reported = _current_values(metrics) if metrics else None
            self._start(partial(Participant.upload, num_examples=num_examples, metrics=reported))
            if self._overlaps:
                self._start(_fetch)
                self._is_exchanging = True
            elif self._await_upload():
                self._carried.confirm()

    def submit_evaluation(
        self,
        metrics: Mapping[str, Any],
        num_examples: float | None = None,
        *,
        adapted: bool = False,
    ) -> None:
        """Report how the last loaded global model scores on this site's data.

        Evaluate before training in a round, and after the loop for the final model. If the scores
        cannot be sent, that is logged. The arguments are those of rank 0.

        Args:
            metrics: Up to 300 numbers, such as ``{"accuracy": 0.94}``. A vector becomes ``NAME/0``
                and so on.
            num_examples: The size of the test set, which weights this site in the mean.
            adapted: The site has changed the model on purpose, as by fine-tuning it, and the scores
                should count for the global model nevertheless.

        Raises:
            RuntimeError: No global model has been loaded yet.
            SettingsError: The site uses overlap, or has changed the model without ``adapted``.
            GradsShardingError: The site has ended, as ``rounds`` describes.
        """
        self._check_open()
        if self._overlaps:
            raise SettingsError(_OVERLAP_CANNOT_EVALUATE)
        if self._offer is None:
            raise RuntimeError(
                "there is no global model to evaluate yet: call submit_evaluation inside or after "
                "`for round in site.rounds()`"
            )
        with self._ending_on_error():
            self._ranks.from_first("submit_evaluation", lambda: None)  # checks that all are here
            if not adapted and self._weights.differs_from_scored_model():
                raise SettingsError(_SCORES_OWN_MODEL)
            scores = _current_values(metrics)
            self._start(partial(Participant.evaluate, metrics=scores, num_examples=num_examples))
            self._await_result("submit_evaluation")

    def _preview(self) -> Offer:
        """Wait for the first global model without loading it, for a trainer that plans ahead."""
        with self._ending_on_error():
            offer = self._fetch_model()
        self._is_previewed = True
        return offer

    def _next_round(self) -> Round | None:
        """Prepare the model for the next round. Returns None once it is the final model."""
        offer = self._offer
        is_submitted = self._round is None
        if self._is_exchanging:
            assert offer is not None
            if is_submitted and offer.round < offer.rounds:
                number = offer.round + 1
                return Round(number, offer.rounds, None, False, self._should_stop, offer.settings)
            offer = self._receive()
            if is_submitted:
                return self._enter(offer)
        if offer is not None and (offer.is_final or self._has_gone_back or self._is_previewed):
            return self._enter(offer)
        if offer is not None and not is_submitted:
            self._tell(f"nothing was submitted for round {offer.round}, so this site skips it")
            self._start(Participant.sit_out)
        return self._enter(self._fetch_model())

    def _fetch_model(self, *, as_evaluator: bool = False) -> Offer:
        # Only the first model is compared with its config, which later ones repeat.
        self._start(partial(_fetch, with_config=not self._weights.shared))
        return self._receive(as_evaluator=as_evaluator)

    def _load(self, offer: Offer) -> None:
        is_first = not self._weights.shared
        with keeping_class_weights(self._model) if is_first else nullcontext():
            self._weights.load(offer)
        if self._on_first_model is not None:
            self._on_first_model(offer)
            self._on_first_model = None

    def _enter(self, offer: Offer) -> Round | None:
        """Load a global model outright, and return its round unless it is the final one."""
        self._has_gone_back = False
        self._is_previewed = False
        self._carried.before_load(offer)
        shared_before = self._weights.shared
        self._load(offer)
        if self.is_secure and shared_before and (changed := shared_before ^ self._weights.shared):
            # A tensor that took a crafted value, and then became local, would escape the reset.
            raise ResourceError(
                f"round {offer.round} changes whether the series aggregates "
                f"{listed(sorted(changed))}, which a secure series must not: contact its owner"
            )
        self._carried.after_load(offer, self._weights.shared, is_secure=self.is_secure)
        if offer.is_final:
            return None
        return Round(
            offer.round,
            offer.rounds,
            offer.deadline,
            offer.reset_state,
            self._should_stop,
            offer.settings,
        )

    def _should_stop(self) -> bool:
        self._check_open()
        if self._round is None:
            return True
        with self._ending_on_error():
            news = self._ranks.from_first("should_stop", self._news)
            if news == _MERGE:
                self._merge()
                news = self._ranks.from_first("should_stop", self._verdict)
            return bool(news == _STOP)

    def _news(self) -> str | None:
        """On rank 0, decide what all ranks do after a step."""
        assert self._exchange is not None
        self._pace.record_step()
        self._warn_of_endless_round()
        is_idle = self._exchange.wait(0)
        if self._is_exchanging:
            must_wait = self._pace.would_exceed(self._overlap_share)
            return _MERGE if is_idle or must_wait else None
        return self._verdict()

    def _verdict(self) -> str | None:
        assert self._exchange is not None
        assert self._offer is not None
        if self._offer.is_final or self._has_gone_back or self._exchange.is_round_over:
            return _STOP
        # The coordinator sets the deadline, and could use it to make this site's update vanish.
        if not self.is_secure and self._pace.would_miss(self._offer.deadline):
            return _STOP
        return None

    def _merge(self) -> None:
        """Wait for the exchange in flight, and add its model minus the snapshot to the live one."""
        offer = self._receive()
        # These two are loaded outright, once the training has stopped.
        if not offer.is_final and not self._has_gone_back:
            self._carried.before_load(offer)
            self._weights.load(offer, merges=True)
            self._carried.after_load(offer, self._weights.shared, is_secure=self.is_secure)
            log.info("merged the global model of round %d", offer.round)

    def _warn_of_endless_round(self) -> None:
        """Nothing tells a loop that waits for a deadline from a long round, so this only warns."""
        assert self._offer is not None
        is_suspect = self._may_await_deadline and not self.is_secure
        if is_suspect and self._pace.seems_endless(self._offer.deadline):
            self._may_await_deadline = False
            self._tell(_NO_DEADLINE)

    def _warn_of_late_merge(self) -> None:
        if self._warns_of_late_merge and self._started_early and not self._pace.sees_steps:
            self._warns_of_late_merge = False
            self._tell(_MERGES_LATE)

    def _await_upload(self) -> bool:
        """Return whether the round has taken the update. If interrupted, ``close`` waits instead."""
        self._is_uploading = True
        is_sent = self._await_result("submit")
        self._is_uploading = False
        return bool(is_sent)

    def _receive(self, *, as_evaluator: bool = False) -> Offer:
        offer = Offer(**self._await_result("rounds"))
        if offer.is_evaluator != as_evaluator and not offer.only_scores:
            raise SettingsError(_TRAINER_HAS_ROUNDS if as_evaluator else _EVALUATOR_CANNOT_TRAIN)
        self._has_gone_back = self._is_exchanging and offer.reset_state
        self._is_exchanging = False
        if self._overlaps and offer.wants_evaluation and not offer.is_final:
            raise SettingsError(_OVERLAP_CANNOT_EVALUATE)
        if self._overlaps and offer.has_sample:
            raise SettingsError(_OVERLAP_NEEDS_EVERY_ROUND)
        self._offer = offer
        return offer

    def _start(self, step: Step) -> None:
        if self._exchange is not None:
            self._exchange.start(step)

    def _await_result(self, call: str, *, but_last: int = 0) -> Any:
        """Return the result of the last step on every rank, without one long collective."""

        def look() -> list[Any] | str | None:
            assert self._exchange is not None
            if self._should_interrupt is not None and self._should_interrupt():
                return _STOP
            has_finished = self._exchange.wait(_WAIT_SECONDS, but_last=but_last)
            return [self._exchange.result] if has_finished else None

        while (found := self._ranks.from_first(call, look)) is None:
            pass
        if found == _STOP:
            raise Interrupted
        return found[0]

    def _report(self, message: str) -> None:
        if self._ranks.is_first:
            report(message)

    def _tell(self, message: str) -> None:
        if self._ranks.is_first:
            tell(message)

    def _check_open(self) -> None:
        if self._is_closed:
            raise ValueError(
                "this Site is closed, was replaced by a newer one, or has ended with an error: "
                "create another one"
            )

    @contextmanager
    def _ending_on_error(self) -> Iterator[None]:
        """End the site at once, since the ranks are out of step even if the user catches the error."""
        self._check_open()
        try:
            yield
        except Interrupted:
            raise  # on all ranks, so they are still in step
        except BaseException as error:
            self._end(error)
            raise

    def _end(self, error: BaseException | None) -> None:
        if self._is_closed:
            return
        self._is_closed = True
        if error is not None:
            record_error(error)
        if self._entry is not None:
            self._entry.remove()
        try:
            # This comes first, because torchrun ends all ranks as soon as one has exited.
            if self._federation is not None:
                self._federation.report_end(error)
            self._ranks.close(error)
        finally:
            if self._exchange is not None:
                self._exchange.close()
            self._carried.close()


def _current_values(metrics: Mapping[str, Any]) -> dict[str, Any]:
    """Read tensors now, because the training may change them before rank 0's thread does."""
    values = dict(metrics)
    for name, value in metrics.items():
        if isinstance(value, torch.Tensor) and value.numel() == 1:
            values[name] = value.item()
    return values


def _fetch(participant: Participant, *, with_config: bool = False) -> dict[str, Any]:
    return asdict(participant.fetch(with_config=with_config))
