"""Download a series' latest model, its best one, or one that awaits an evaluator's scores."""

from __future__ import annotations

import logging
import os
import time
from math import inf
from typing import TYPE_CHECKING, Any

from gradsharding._shared.store.wire.absence import Doubt
from gradsharding._site.federation.config_changes import ConfigChanges
from gradsharding._site.federation.loop.transfer_log import log_transfer
from gradsharding._site.federation.participation import not_included
from gradsharding._site.federation.rejections import is_about_notice
from gradsharding._site.transport.connection.waiting import sleep_through
from gradsharding.api.pointer import Model, Pointer
from gradsharding.errors import ObjectGone, StoreRefused

if TYPE_CHECKING:
    from gradsharding._site.federation.loop.current_round import CurrentRound
    from gradsharding._site.federation.loop.next_round import RoundFinder
    from gradsharding._site.federation.loop.polling import PointerReader
    from gradsharding._site.federation.scoring_queue import ScoringQueue
    from gradsharding._site.federation.transfers.base import TransferSetup
    from gradsharding._site.transport.connection.waiting import Tell
    from gradsharding._site.transport.download import Downloaded

log = logging.getLogger("gradsharding.client")


class ModelDownloads:
    """Downloads one site's models, and follows the series if a model is gone.

    Attributes:
        downloaded: The pointer whose model ``latest`` or ``unscored`` last downloaded.
    """

    def __init__(
        self,
        setup: TransferSetup,
        reader: PointerReader,
        current: CurrentRound,
        scoring: ScoringQueue,
        finder: RoundFinder,
    ) -> None:
        self._access = setup.access
        self._participation = setup.participation
        self._last_wait = setup.last_wait
        self._reader = reader
        self._current = current
        self._scoring = scoring
        self._finder = finder
        self._config_changes = ConfigChanges(setup.access.identity, setup.state_dir)
        self.downloaded: Pointer | None = None

    def best(
        self, pointer: Pointer | None, path: str | os.PathLike[str], options: dict[str, Any]
    ) -> Downloaded:
        """Download the best model so far, without affecting the current round."""
        model, config = best_model(pointer)
        assert pointer is not None
        whole = {"config": config, **options}
        doubt = Doubt("the model", was_seen=True)
        while True:
            try:
                return self._current.transfer.download_best(pointer, model, path, whole)
            except (ObjectGone, StoreRefused) as error:
                latest = self._reader.read() if _is_missing(error) else None
                if latest is None or latest.best != model or not self._doubts(error, doubt):
                    raise

    def unscored(
        self, pointer: Pointer, path: str | os.PathLike[str], tell: Tell, options: dict[str, Any]
    ) -> Downloaded:
        """Download an evaluator's model, or if it is gone, the next one that ``wait`` returns."""
        doubt = Doubt("the model", was_seen=True)
        while (model := pointer.model) is not None:
            try:
                if self._reader.latest is not None and self._reader.latest.model == model:
                    done = self._current.transfer.download(pointer, path, tell, options)
                else:  # only the latest patches are readable
                    whole = {"config": pointer.config, **options}
                    done = self._current.transfer.download_best(pointer, model, path, whole)
            except (ObjectGone, StoreRefused) as error:
                if not _is_gone(error):
                    raise
                is_latest = self._reader.await_access(tell).model == model
                backlog = {unscored.key for unscored in self._access.backlog()}
                is_awaited = is_latest or model.key in backlog
                if is_awaited and self._doubts(error, doubt):
                    continue
                if is_latest:
                    raise
                tell(f"{model.key} was not scored, because it is no longer available")
                self._scoring.skip(model)
                pointer = sleep_through(
                    self._finder.waiting(inf, self._last_wait.poll_seconds, tell)
                )
                continue
            self._scoring.take(model)
            self._record(pointer, done, tell, options)
            return done
        raise ObjectGone(f"The series {pointer.series!r} has no model to score.", 404)

    def latest(
        self,
        pointer: Pointer,
        path: str | os.PathLike[str],
        tell: Tell,
        options: dict[str, Any],
        wait_for_turn: bool,
    ) -> Downloaded:
        """Download a pointer's model, or that of a newer pointer if it is gone."""
        doubt = Doubt("the model", was_seen=True)
        while pointer.model is not None:
            started = time.monotonic()
            try:
                done = self._current.transfer_for(pointer).download(pointer, path, tell, options)
            except (ObjectGone, StoreRefused) as error:
                latest = self._reader.read() if _is_gone(error) else None
                if latest is not None and not self._access.covers(latest):
                    # The next pointer is about to be written, or this one has another sample.
                    latest = self._reader.await_access(tell, wait_for_turn)
                if latest is None or latest.model is None:
                    raise
                if latest.model == pointer.model:
                    if self._doubts(error, doubt):
                        continue
                    raise
                log.info("the model is gone: following the series to round %d", latest.round)
                pointer = latest
                continue
            self._access.estimate.record_download(started)
            log_transfer(pointer, "downloaded", done.bytes_received, started)
            self._record(pointer, done, tell, options)
            return done
        raise ObjectGone(
            f"The series {pointer.series!r} has no initial model: start from your own model in "
            f"round {pointer.round}.",
            404,
        )

    def _doubts(self, error: ObjectGone | StoreRefused, doubt: Doubt) -> bool:
        """Return whether to try again for a model that the series still names, after pausing."""
        return _is_missing(error) and doubt.should_retry(self._access.store.absence_policy)

    def _record(
        self, pointer: Pointer, done: Downloaded, tell: Tell, options: dict[str, Any]
    ) -> None:
        """Enter the round that starts from the model, and say if it lacks the site's update."""
        self._config_changes.observe(done, options.get("config_folder"), tell)
        self.downloaded = pointer
        is_new = pointer != self._current.pointer and not pointer.rests(self._access.client)
        if is_new and (entered := self._current.transfer.follow(pointer)):
            self._current.begin(entered)
        self._current.add_files(pointer, done.path, options.get("config_folder"))
        for key, reason in done.left_out.items():
            from gradsharding.formats.names import is_of  # loads numpy

            is_own = is_of(self._access.client, key, pointer.prefix)
            if is_own and not is_about_notice(reason):
                self._last_wait.report(not_included(key, reason), tell)
        # A site that has restarted may have fixed the cause, so wait for a round with its update.
        if self._participation.used:
            for code, message in self._access.manifests.warnings(self._access.client):
                self._last_wait.warn_once(f"{code}: {message}")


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


def _is_missing(error: ObjectGone | StoreRefused) -> bool:
    return error.status == 404 if isinstance(error, ObjectGone) else error.code == "NoSuchKey"


def _is_gone(error: ObjectGone | StoreRefused) -> bool:
    # Without ListBucket, AWS denies access to an object that does not exist.
    return isinstance(error, ObjectGone) or error.code in ("AccessDenied", "NoSuchKey")
