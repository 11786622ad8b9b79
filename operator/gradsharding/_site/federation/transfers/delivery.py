"""Check and store a site's unmasked updates, and know whether a round already has one.

A site with read permission asks the store. An invited site cannot read its own update, so it goes by
its last upload, and after a restart learns from a failed precondition that the key is taken. Only
this member writes that key, but it may have done so with another update, or from another machine. A
stored update is replaced only if a round has rejected it, or could not use it in an earlier attempt.
"""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Any

from gradsharding._shared.documents.sit_out import notice_for
from gradsharding._shared.transfer_sizes import PART_BYTES
from gradsharding._shared.update_key import update_key
from gradsharding._site.federation.model_check import (
    check_against_model,
    check_config,
    read_config_files,
    read_model_header,
)
from gradsharding._site.federation.participation import UNREADABLE_ETAG, SentUpdate
from gradsharding._site.federation.rejections import rejection_of
from gradsharding._site.federation.same_start import has_other_model
from gradsharding._site.transport.connection.operations import IgnoreDenied
from gradsharding._site.transport.connection.parallel import run_all
from gradsharding._site.transport.objects import sending
from gradsharding._site.transport.objects.folder import stored_etag
from gradsharding._site.transport.objects.options import UploadOptions
from gradsharding._site.transport.objects.single_put import is_damaged
from gradsharding._site.transport.objects.stored import KeyExists
from gradsharding._site.transport.sources.content import MemoryContent
from gradsharding._site.transport.upload import Uploaded, suffix_of, upload
from gradsharding.errors import StoreError, StoreRefused, UpdateError
from gradsharding.formats.selection import TensorPatterns

if TYPE_CHECKING:
    from collections.abc import Iterable

    from gradsharding._site.federation.transfers.base import TransferSetup
    from gradsharding._site.transport.connection.access import Access
    from gradsharding._site.transport.sources.content import Content, Update
    from gradsharding.api.pointer import Model, Pointer
    from gradsharding.errors import ModelWarning
    from gradsharding.formats import UpdateHeader

_KEPT = (
    "round {} already has an update from {}, and keeps that one. New training counts only in "
    "a later round. If this site did not send it, check that no other machine uses its invitation"
)


class Delivery:
    """The unmasked uploads of one site."""

    def __init__(self, setup: TransferSetup) -> None:
        self._access = setup.access
        self._participation = setup.participation
        self._last_wait = setup.last_wait
        self._served: Pointer | None = None
        """The last pointer under which an update of this site was found or uploaded."""
        self._last: SentUpdate | None = None
        self._unchanged_etag = ""
        """The ETag of a replacement that was identical to the unusable update it replaced."""
        self._replaces = False
        self._is_write_only = False
        self._model: tuple[Model, UpdateHeader] | None = None
        """The last model whose header was read."""

    def adopt(self, sent: SentUpdate) -> None:
        """Count an upload from before a restart as the last one."""
        self._last = sent

    def adopt_header(self, model: Model, header: UpdateHeader) -> None:
        """Check updates against the header of a verified download, instead of requesting it."""
        self._model = (model, header)

    def has_sent(self, pointer: Pointer) -> bool:
        """Check whether the round has a usable update of this site, even from before a restart.

        The store is queried only when the pointer has changed, as it does when a round is retried.
        """
        if pointer == self._served:
            return True
        stored = self._stored_etags(pointer)
        etags = self._remembered_etags(pointer) if stored is None else stored
        usable = [
            etag
            for etag in etags
            if etag and (etag not in pointer.unusable or etag == self._unchanged_etag)
        ]
        self._replaces = bool(etags) and not usable
        # Without read permission, a restarted site cannot see its earlier upload.
        self._is_write_only = stored is None
        if self._is_write_only and pointer.unusable:
            self._replaces = True
        if usable:
            self._served = pointer
            if self._participation.sat_out_round != pointer.round:
                self._participation.record_upload(pointer, usable[0])
        return bool(usable)

    def has_room_for(self, pointer: Pointer, content: Content) -> bool:
        """Check the size of an update against the limit of this site's URLs, if it uses any."""
        store = self._access.store.other(pointer.bucket)
        try:
            store.cut(self._key_for(pointer, content), content.size, PART_BYTES)
        except UpdateError:
            return False
        return True

    def send_selected(
        self,
        pointer: Pointer,
        update: Update,
        model: UpdateHeader | None,
        options: dict[str, Any],
        known_warnings: Iterable[ModelWarning] = (),
    ) -> Uploaded:
        """Like ``send``, but without the tensors that the round does not aggregate."""
        from gradsharding._site.federation.transfers.selected import selected_tensors  # loads numpy

        rules = pointer.validation
        if rules is None or not (rules.include or rules.exclude):
            return self.send(pointer, update, model, options, known_warnings)
        patterns = TensorPatterns(rules.include, rules.exclude)
        count = options.get("num_examples")
        weighted = options.get("weighted", True)
        with selected_tensors(update, patterns, count, weighted=weighted) as (selected, found):
            return self.send(pointer, selected, model, options, (*known_warnings, *found))

    def send(
        self,
        pointer: Pointer,
        update: Update | Content,
        model: UpdateHeader | None,
        options: dict[str, Any],
        known_warnings: Iterable[ModelWarning] = (),
    ) -> Uploaded:
        """Check and upload an update. The model's header is read unless it is given."""
        key = self._key_for(pointer, update)
        found: list[ModelWarning] = []
        own_check = options.get("check")
        count = options.get("num_examples")

        def check(header: UpdateHeader) -> list[ModelWarning]:
            expected = model or self._model_header(pointer.model)
            found[:] = known_warnings
            found.extend(
                check_against_model(
                    header,
                    pointer,
                    expected,
                    num_examples=None if count is None else int(count),
                    has_names=not key.endswith(".npy"),
                )
            )
            read_files = partial(read_config_files, pointer, self._access.store)
            found.extend(check_config(header, pointer, expected, read_files))
            if own_check is not None:
                found.extend(own_check(header) or ())
            return found

        is_rejected = rejection_of(pointer.round, self._access, self._participation) is not None
        has_notice = self._participation.sat_out_round == pointer.round
        defaults = {"replace": self._replaces or is_rejected or has_notice, "owns_key": True}
        settings: dict[str, Any] = defaults | options | {"check": check}
        refused_md5 = ""

        def send(store: Access) -> Uploaded:
            nonlocal refused_md5
            try:
                return upload(update, store, key=key, **settings)
            except StoreError as error:
                if isinstance(error, KeyExists):
                    refused_md5 = error.refused_md5
                if not isinstance(error, KeyExists) or error.may_be_own:
                    self._participation.attempted_round = pointer.round
                raise

        try:
            sent = self._access.store_update(pointer, send, replaces=settings["replace"])
        except StoreRefused as error:
            if not (self._is_write_only and error.code == "KeyExists"):
                raise
            sent = None
        self._participation.refused = None
        if sent is None:
            sent = Uploaded(key, 0, UNREADABLE_ETAG, 0, tuple(found))
            self._participation.refused = SentUpdate(pointer, refused_md5)
            if self._participation.was_dropped:
                self._last_wait.warn_once(_KEPT.format(pointer.round, self._access.client))
        elif sent.unconfirmed:
            sent = replace(sent, warnings=tuple(found))
        self._record(pointer, sent.etag)
        return sent

    def send_notice(self, pointer: Pointer) -> None:
        """Store the notice that the site sits the round out, unless it has a usable update there."""
        if self.has_sent(pointer):
            return
        access = self._access
        key = update_key(pointer.prefix, access.client)
        body = notice_for(repr((key, pointer.deadline, pointer.unusable)))
        is_rejected = rejection_of(pointer.round, access, self._participation) is not None
        options = UploadOptions(replace=self._replaces or is_rejected)
        store = access.store.other(pointer.bucket)
        try:
            sent = sending.send(MemoryContent([memoryview(body)]), store, key, {}, options)
        except StoreRefused as error:
            if error.code != "KeyExists":
                raise
            self._record(pointer, UNREADABLE_ETAG)  # what the site stored before a restart stands
            return
        self._record(pointer, sent.etag)
        self._participation.record_notice(pointer)

    def _key_for(self, pointer: Pointer, update: Update | Content) -> str:
        if not self._access.store.can_sign:
            return update_key(pointer.prefix, self._access.client)  # the only key with a URL
        return f"{pointer.prefix}{self._access.client}{suffix_of(update)}"

    def _record(self, pointer: Pointer, etag: str) -> None:
        self._served = pointer
        self._last = SentUpdate(pointer, etag)
        self._participation.record_upload(pointer, etag)
        if etag in pointer.unusable:
            self._unchanged_etag = etag

    def _remembered_etags(self, pointer: Pointer) -> list[str]:
        last = self._last
        if last is None or last.pointer.prefix != pointer.prefix:
            return []
        if has_other_model(last.pointer, pointer):
            return []  # that update is outdated, and the coordinator has to delete it
        if last.etag == UNREADABLE_ETAG and pointer.unusable:
            return []  # the update from before a restart may be among the unusable ones
        return [last.etag]

    def _stored_etags(self, pointer: Pointer) -> list[str] | None:
        """List the ETags of this site's updates in the round, or None if reads are denied.

        An incomplete folder or a damaged object has an empty ETag.
        """
        from gradsharding.formats import FORMATS  # loads numpy

        store = self._access.store.other(pointer.bucket)
        stem = f"{pointer.prefix}{self._access.client}"
        reads = [partial(_etag, store, f"{stem}{suffix}") for suffix in FORMATS]
        reads.append(partial(stored_etag, store, stem))
        found: dict[int, str | None] = {}

        def read(index: int) -> None:
            with IgnoreDenied():
                found[index] = reads[index]()

        if store.can_sign:
            run_all(read, range(len(reads)), len(reads))
        else:  # without a URL, a read is denied at once, which is not worth a thread
            for index in range(len(reads)):
                read(index)
        if not found:
            return None
        return [etag for _, etag in sorted(found.items()) if etag is not None]

    def _model_header(self, model: Model | None) -> UpdateHeader | None:
        """Return a model's header, or None if there is no model or it cannot be read."""
        if model is None:
            return None
        if self._model is None or self._model[0] != model:
            header = read_model_header(self._access.store, model)
            if header is None:
                return None
            self._model = (model, header)
        return self._model[1]


def _etag(store: Access, key: str) -> str | None:
    stored = store.head(key)
    if stored is None:
        return None
    return "" if is_damaged(stored) else stored.etag
