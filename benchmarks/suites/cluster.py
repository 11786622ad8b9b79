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


def add_cluster_options(parser: ArgumentParser) -> None:
    """Add the options that ``installed`` reads."""
    add = parser.add_argument
    add("--endpoint", required=True, metavar="URL", help="MinIO, for this process and for pods")
    for image in ("operator", "reducer"):
        add(f"--{image}-image", required=True, metavar="NAME:TAG", help=f"the {image}'s image")
    add("--context", default=KIND_CONTEXT, help="kube context to run in (default: %(default)s)")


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
    name = f"{prefix}-{uuid.uuid4().hex[:6]}"
    context = options.context or KIND_CONTEXT  # an empty name would select the current context
    try:
        release = Release(context, name)
    except config.ConfigException as error:
        parser.error(
            f"cannot load the context {context!r}: run `make kind`, or pass --context ({error})"
        )
    keys = (os.environ.get("AWS_ACCESS_KEY_ID", ""), os.environ.get("AWS_SECRET_ACCESS_KEY", ""))
    if not all(keys):
        parser.error("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY to MinIO's root user")
    if not (shutil.which("kubectl") and shutil.which("helm")):
        parser.error("kubectl and helm must be on the PATH")
    store = Store(options.endpoint.rstrip("/"), keys, name)
    try:
        with ExitStack() as cleanup:
            say(f"creating the bucket, namespace and release {name}")
            store.create()
            cleanup.callback(store.remove)
            release.create_namespace()
            cleanup.callback(release.remove)
            cleanup.callback(say, "cleaning up")
            if keep:
                cleanup.pop_all()
            images = (options.operator_image, options.reducer_image)
            release.install(*images, store.endpoint, keys, values)
            yield release, store
    except CommandFailed as error:
        raise SystemExit(str(error)) from None
