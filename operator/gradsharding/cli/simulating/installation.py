"""Check that what a trial needs is installed."""

from gradsharding.cli.exits import CommandError
from gradsharding.errors import StoreRefused


def require_store(purpose: str) -> None:
    """Name the one extra that has everything, before a missing import names a smaller one."""
    try:
        from gradsharding.store.embedded.seaweedfs import find_weed

        find_weed()
    except StoreRefused as error:  # it knows the systems on which pip installs no store
        raise CommandError(str(error)) from None
    except ModuleNotFoundError:
        raise CommandError(
            f"{purpose} needs the embedded store: run pip install '.[demo]' in the checkout."
        ) from None
