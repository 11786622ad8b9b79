"""Run the store of a trial, and keep the user's AWS settings away from it."""

import os
import threading
from collections.abc import Iterator, Mapping
from contextlib import contextmanager

from gradsharding.errors import StoreRefused
from gradsharding.sdk.session.arguments import UsageError
from gradsharding.store.embedded import EmbeddedStore, without_aws_variables
from gradsharding.trials.folder import TrialFolder

_ENVIRONMENT_LOCK = threading.Lock()


@contextmanager
def serving(folder: TrialFolder, port: int | None) -> Iterator[EmbeddedStore]:
    """Run the store. Meanwhile, the environment of this process selects that store and no other.

    Raises StoreError, and UsageError if another thread runs a trial.
    """
    try:
        store = EmbeddedStore.start(folder.store, port)
    except StoreRefused as error:
        if error.code != "PortTaken" or port is None:
            raise
        raise StoreRefused(
            f"The store of {folder.path} needs its port {port} again, which is in use: stop the "
            "program that listens on it, or start another trial with --dir.",
            error.code,
        ) from None
    with store, _environment_for(store):
        yield store


@contextmanager
def _environment_for(store: EmbeddedStore) -> Iterator[None]:
    """Replace the AWS variables, from which the SDK and the runner take their settings."""
    if not _ENVIRONMENT_LOCK.acquire(blocking=False):
        raise UsageError("this process is already running a trial. Use one process for each.")
    original = dict(os.environ)
    own = {
        "AWS_ACCESS_KEY_ID": store.access_key,
        "AWS_SECRET_ACCESS_KEY": store.secret_key,
        "AWS_REGION": store.region,
        "AWS_ENDPOINT_URL": store.endpoint,
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    }
    try:
        _replace_environment(without_aws_variables(original) | own)
        yield
    finally:
        _replace_environment(original)
        _ENVIRONMENT_LOCK.release()


def _replace_environment(environment: Mapping[str, str]) -> None:
    for name in os.environ.keys() - environment.keys():
        del os.environ[name]
    os.environ.update(environment)
