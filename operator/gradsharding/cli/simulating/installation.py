"""Check that what a trial needs is installed."""

from importlib.util import find_spec

from gradsharding.cli.exits import CommandError

_PACKAGES = ("cloudpickle", "jinja2", "yaml")


def require_packages() -> None:
    """Name the one extra that has everything, before a missing import names a smaller one."""
    for package in _PACKAGES:
        if find_spec(package) is None:
            raise CommandError(
                f"simulate needs the package {package}: run pip install '.[demo]' in the checkout."
            )
