"""Find out before the first download whether a round's work would be lost.

Only what does not depend on the trainer's output is an error. The size of its update does, so the
checks reject a site only if even an update of 16-bit floats would not fit.
"""

from __future__ import annotations

import errno
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

from gradsharding._shared.transfer_sizes import PART_BYTES
from gradsharding._shared.update_key import update_key
from gradsharding._site.federation.model_check import read_model_header
from gradsharding._site.federation.transfers.delta import lineage_of
from gradsharding._site.joining.disk_space import find_shortage
from gradsharding._site.joining.events import OnEvent, Problem, ignore
from gradsharding._site.joining.local_folder import LocalFolder
from gradsharding._site.model_files.filesystem import DiskFull
from gradsharding._site.needs import (
    LocalBytes,
    SeriesKind,
    excluded_bytes,
    half_precision_bytes,
    site_needs,
)
from gradsharding._site.transport.sources import conversion
from gradsharding._site.transport.upload import require_weight
from gradsharding.api.pointer import Validation
from gradsharding.errors import UpdateError
from gradsharding.formats.selection import TensorPatterns, check_selected
from gradsharding_reducer.task import DELTAS

if TYPE_CHECKING:
    from collections.abc import Sequence

    from gradsharding._site.federation.federation import Federation
    from gradsharding._site.joining.workspace import Workspace
    from gradsharding._site.needs import SiteNeeds, TensorKind
    from gradsharding.api.pointer import Pointer

_OVERRIDE = "--skip-size-checks starts anyway"


class Preflight:
    """The checks of one ``join``. The keyword arguments are its options."""

    def __init__(
        self,
        federation: Federation,
        workspace: Workspace,
        client: str,
        *,
        num_examples: int | None,
        weighted: bool,
        state_dict: str | None,
        checks_sizes: bool,
        keeps_local: bool = False,
        on_event: OnEvent = ignore,
    ) -> None:
        self._federation = federation
        self._workspace = workspace
        self._on_event = on_event
        self._client = client
        self._num_examples = num_examples
        self._weighted = weighted
        self._state_dict = state_dict
        self._checks_sizes = checks_sizes
        self._keeps_local = keeps_local
        self._has_checked_model = False

    def check_options(self, pointer: Pointer) -> None:
        """Raise UpdateError or ResourceError if the round could take no update of this site."""
        if pointer.takes_marked_deltas:
            lineage_of(self._federation.access, pointer)  # raises without a single-file model
        if self._state_dict is not None:  # only a PyTorch checkpoint has state dicts
            checkpoint = Path(f"{self._workspace.update}{conversion.SEPARATOR}{self._state_dict}")
            conversion.require_torch(checkpoint)
        if pointer.roster is not None:
            return  # the roster has the site's weight
        count = self._num_examples
        if self._state_dict is not None:
            require_weight(count, weighted=self._weighted)
        limit = (pointer.validation or Validation()).max_num_examples
        if count is not None and limit is not None and count > limit:
            raise UpdateError(
                f"round {pointer.round} would reject the update: --num-examples is {count}, which "
                f"exceeds maxNumExamples ({limit}). Lower it, or ask the series' owner to raise "
                "that limit"
            )

    def check_model(self, pointer: Pointer) -> None:
        """Check once that the disk and the upload URLs suffice for the pointer's model.

        Raises:
            DiskFull: The series would fill the disk.
            UpdateError: The update would be too large, or the series selects no tensor.
        """
        if self._has_checked_model:
            return
        model = pointer.model
        assert model is not None
        kind = _kind_of(pointer)
        only_downloads = pointer.has_ended or self._federation.is_evaluator
        rounds = 0 if only_downloads else pointer.rounds - pointer.round + 1
        # Without rounds, only the model's size matters.
        header = read_model_header(self._federation.access, model) if rounds else None
        tensors = None
        if header is not None:
            tensors = [tensor[:3] for tensor in header.tensors]
            if pointer.takes_marked_deltas:
                check_selected(kind.selection.of(header.tensors))
        self._has_checked_model = rounds > 0  # a finished series may get more rounds
        if not self._checks_sizes:
            return
        smallest = 0  # a trainer may encode its deltas
        if pointer.content != DELTAS:
            smallest = half_precision_bytes(model.bytes, tensors, kind)
        stored = self._stored_local(tensors)
        expected = stored
        if self._keeps_local and not stored.kept:  # the trainer need not write any
            expected = LocalBytes(excluded_bytes(tensors or (), kind))
        needs = partial(site_needs, model.bytes, tensors, kind, rounds=rounds)
        least = needs(trainer_bytes=smallest, local=stored)
        usual = needs(local=expected)
        if rounds:
            self._check_upload(pointer, least.upload)
        self._check_disk(least, usual)

    def _stored_local(self, tensors: Sequence[TensorKind] | None) -> LocalBytes:
        values = LocalFolder(self._workspace.folder).values()
        kept = sum(tensor.bytes for tensor in values.values())
        if tensors is None:
            return LocalBytes(kept)
        missing = values.keys() - {name for name, _, _ in tensors}
        return LocalBytes(kept, sum(values[name].bytes for name in missing))

    def _check_upload(self, pointer: Pointer, size: int) -> None:
        store = self._federation.access.other(pointer.bucket)
        try:
            store.cut(update_key(pointer.prefix, self._client), size, PART_BYTES)
        except UpdateError as error:
            raise UpdateError(
                f"round {pointer.round} could not take this site's update: {error}. {_OVERRIDE}"
            ) from None

    def _check_disk(self, least: SiteNeeds, usual: SiteNeeds) -> None:
        state_folder = self._federation.state_folder
        shortage = find_shortage(usual, self._workspace, state_folder)
        if shortage is None:
            return
        if find_shortage(least, self._workspace, state_folder) is not None:
            raise DiskFull(errno.ENOSPC, f"not enough disk space: {shortage}. {_OVERRIDE}")
        self._on_event(
            Problem(f"unless the trainer's update is smaller than the model, {shortage}")
        )


def _kind_of(pointer: Pointer) -> SeriesKind:
    rules = pointer.validation or Validation()
    return SeriesKind(
        compression=pointer.compression,
        is_late=pointer.max_staleness is not None,
        is_secure=pointer.roster is not None,
        selection=TensorPatterns(rules.include, rules.exclude),
        buffers=pointer.buffers,
        has_base=rules.has_base or pointer.takes_marked_deltas,
    )
