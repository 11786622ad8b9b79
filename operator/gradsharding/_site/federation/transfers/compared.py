"""Upload a plain update at a site that still has the round's model. Importing this loads numpy."""

from __future__ import annotations

import os
from contextlib import ExitStack
from pathlib import Path
from typing import TYPE_CHECKING, Any

from gradsharding._site.federation.local_update import local_update
from gradsharding._site.federation.training_check import check_training
from gradsharding._site.federation.transfers.downloaded_base import selection_of
from gradsharding._site.federation.transfers.restored import restored_weights
from gradsharding._site.federation.transfers.selected import selected_arrays
from gradsharding._site.transport.sources.conversion import needs_conversion
from gradsharding._site.transport.sources.shards import OpenFiles
from gradsharding.errors import UpdateError

if TYPE_CHECKING:
    from collections.abc import Mapping

    from gradsharding._site.federation.transfers.base import TransferSetup
    from gradsharding._site.federation.transfers.delivery import Delivery
    from gradsharding._site.model_files.reading import StoredTensor
    from gradsharding._site.transport.objects.sending import Uploaded
    from gradsharding._site.transport.sources.content import Update
    from gradsharding.api.pointer import Pointer

_NO_ROOM = (
    "this site cannot correct what its trainer lost when it loaded the model, because its URLs do "
    "not accept an update of the model's size: request URLs issued with a larger --up-to"
)


def send_compared(
    delivery: Delivery,
    pointer: Pointer,
    update: Update,
    base: Mapping[str, StoredTensor],
    options: dict[str, Any],
    setup: TransferSetup,
) -> Uploaded:
    """Warn if an update is untrained, restore what loading ``base`` has lost, and upload it."""
    has_base = pointer.validation is not None and pointer.validation.has_base
    selection = selection_of(pointer)
    if not isinstance(update, str | os.PathLike):
        update = selected_arrays(update, selection)
    opening = local_update(
        update,
        options.get("num_examples"),
        weighted=options.get("weighted", True),
        # Without a base, these values are only inspected, so they need no copy.
        snapshot=has_base and options.get("snapshot", False),
    )
    with ExitStack() as stack:
        try:
            local = stack.enter_context(opening)
        except UpdateError:
            # ``upload`` accepts more, such as a file of any name, and explains the rest itself.
            return delivery.send_selected(pointer, update, None, options)
        check_training(local, base, pointer, setup.last_wait)
        if has_base and not local.holds_deltas(pointer.content):
            opened = stack.enter_context(OpenFiles())
            restored = restored_weights(local, base, selection.takes, opened)
            if restored is not None:
                if delivery.has_room_for(pointer, restored):
                    return delivery.send(pointer, restored, None, options, local.warnings)
                setup.last_wait.warn_once(_NO_ROOM)
        if isinstance(update, str | os.PathLike) and needs_conversion(Path(update)):
            assert isinstance(local.weights, Path)  # send that, instead of converting again
            return delivery.send_selected(pointer, local.weights, None, options, local.warnings)
    del local  # a snapshot, which must be freed before ``upload`` takes another
    return delivery.send_selected(pointer, update, None, options)
