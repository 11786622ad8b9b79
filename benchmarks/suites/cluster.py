"""Give a suite its own operator and bucket on an existing cluster."""

from __future__ import annotations

import os
import shutil
import uuid
from contextlib import ExitStack, contextmanager
from typing import TYPE_CHECKING

from kubernetes import config
from suites.many_series.phases import say
from suites.many_series.release import KIND_CONTEXT, CommandFailed, Release
from suites.many_series.store import Store

if TYPE_CHECKING:
    from argparse import ArgumentParser, Namespace
    from collections.abc import Iterator

_VALUES = {"functions.cpuRequest": "25m"}
"""Lets all pods fit on a small node."""


def add_release_options(parser: ArgumentParser) -> None:
    """Add the options that ``new_release`` and ``running`` read."""
    add = parser.add_argument
    for image in ("operator", "reducer"):
        add(f"--{image}-image", required=True, metavar="NAME:TAG", help=f"the {image}'s image")
    add("--context", default=KIND_CONTEXT, help="kube context to run in (default: %(default)s)")


def add_cluster_options(parser: ArgumentParser) -> None:
    """Add the options that ``installed`` reads."""
    add = parser.add_argument
    add("--endpoint", required=True, metavar="URL", help="MinIO, for this process and for pods")
    add_release_options(parser)


def new_release(prefix: str, parser: ArgumentParser, options: Namespace) -> Release:
    """Return a release with a new name, which is not installed yet."""
    name = f"{prefix}-{uuid.uuid4().hex[:6]}"
    context = options.context or KIND_CONTEXT  # an empty name would select the current context
    try:
        release = Release(context, name)
    except config.ConfigException as error:
        parser.error(
            f"cannot load the context {context!r}: run `make kind`, or pass --context ({error})"
        )
    if not (shutil.which("kubectl") and shutil.which("helm")):
        parser.error("kubectl and helm must be on the PATH")
    return release


@contextmanager
def running(
    release: Release,
    options: Namespace,
    endpoint: str,
    keys: tuple[str, str],
    *,
    values: dict[str, str] = _VALUES,
    keep: bool = False,
) -> Iterator[None]:
    """Install a release for a store in its own namespace, and remove both after, unless ``keep``."""
    try:
        with ExitStack() as cleanup:
            say(f"creating the namespace and release {release.name}")
            release.create_namespace()
            if not keep:
                cleanup.callback(release.remove)
                cleanup.callback(say, "cleaning up")
            release.install(options.operator_image, options.reducer_image, endpoint, keys, values)
            yield
    except CommandFailed as error:
        raise SystemExit(str(error)) from None


@contextmanager
def installed(
    prefix: str,
    parser: ArgumentParser,
    options: Namespace,
    *,
    values: dict[str, str] = _VALUES,
    keep: bool = False,
) -> Iterator[tuple[Release, Store]]:
    """Create a bucket, a namespace and a Helm release with one new name, and remove them after.

    The release gets the Helm ``values``. With ``keep``, all three stay for inspection.
    """
    release = new_release(prefix, parser, options)
    keys = (os.environ.get("AWS_ACCESS_KEY_ID", ""), os.environ.get("AWS_SECRET_ACCESS_KEY", ""))
    if not all(keys):
        parser.error("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY to MinIO's root user")
    store = Store(options.endpoint.rstrip("/"), keys, release.name)
    say(f"creating the bucket {release.name}")
    store.create()
    try:
        with running(release, options, store.endpoint, keys, values=values, keep=keep):
            yield release, store
    finally:
        if not keep:
            store.remove()
