"""Choose the transfer for a site and a pointer."""

from __future__ import annotations

from typing import TYPE_CHECKING

from gradsharding._site.federation.transfers.plain import PlainTransfer, takes_deltas

if TYPE_CHECKING:
    from gradsharding._site.federation.secure.pinned_site import PinnedSite
    from gradsharding._site.federation.transfers.base import Transfer, TransferSetup
    from gradsharding.api.pointer import Pointer


def choose_transfer(
    setup: TransferSetup, pointer: Pointer | None, pinned: PinnedSite | None = None
) -> Transfer:
    """Create a transfer. A site with a pinned roster gets the masked one, whatever the pointer says."""
    # The other two are imported on demand, because they load numpy.
    if pinned is not None:
        from gradsharding._site.federation.transfers.masked import MaskedTransfer

        return MaskedTransfer(setup, pinned)
    if pointer is not None and takes_deltas(pointer):
        from gradsharding._site.federation.transfers.delta import DeltaTransfer

        return DeltaTransfer(setup)
    return PlainTransfer(setup)
