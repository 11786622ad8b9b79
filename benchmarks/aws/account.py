"""Create and delete a run's AWS resources: one bucket and several functions.

All names start with ``gradsharding-bench-`` and the run ID, so ``remove`` can find what a killed run left behind.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import signal
import sys
import tempfile
import time
import zipfile
from dataclasses import dataclass
from pathlib import Path
from typing import TYPE_CHECKING, Any

import boto3
from botocore.config import Config
from botocore.exceptions import ClientError
from harness.specs import TIMEOUT_SECONDS

from gradsharding._coordinator.platforms.aws_lambda.package import HANDLER, Package, Target
from gradsharding._coordinator.platforms.aws_lambda.platform import connect
from gradsharding._coordinator.platforms.aws_lambda.readiness import ORIGINS_VARIABLE, Readiness
from gradsharding._shared.store.credentials import static
from gradsharding._shared.store.s3.s3_bucket import S3Bucket

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator, Mapping

PREFIX = "gradsharding-bench-"
BASELINES = Path(__file__).parents[1] / "baselines"
BASELINE_FILES = ("paper.py", "process.py")
"""The files that a baseline adds to the reducer's package. Lambda's runtime provides boto3."""

BASELINE_HANDLER = "paper.handler"
AT_ONCE = 64
"""The size of the connection pool to Lambda."""

_POLL_SECONDS = 1.0
_READY_SECONDS = 300.0
_EMPTYING_SECONDS = 60.0
_GONE = frozenset({"ResourceNotFoundException", "NoSuchBucket", "404"})


@dataclass(frozen=True)
class AwsConfig:
    """The region and credentials profile of a run."""

    region: str
    profile: str | None = None

    @property
    def store_endpoint(self) -> str | None:
        """Return the S3 endpoint override that boto3 uses, or None for AWS S3."""
        return os.environ.get("AWS_ENDPOINT_URL_S3")

    def session(self) -> boto3.Session:
        """Create a session with the caller's credentials."""
        return boto3.Session(profile_name=self.profile, region_name=self.region)


class Account:
    """The resources of one run, as a context manager. Functions are created on first use."""

    def __init__(
        self,
        run: str,
        config: AwsConfig,
        role: str,
        target: Target,
        build: Callable[[Path, Target], Package],
    ) -> None:
        self.config, self.run = config, run
        self.bucket_name = f"{PREFIX}{run}"
        self.numbers: Iterator[int] = itertools.count()
        self._role, self._build, self._target = role, build, target
        self._session = config.session()
        self.s3 = self._session.client("s3")
        self._control = self._session.client("lambda")
        # A retried invocation is billed twice, and one that times out here keeps running.
        self.invoker = connect(
            config.region,
            config.profile,
            read_timeout=TIMEOUT_SECONDS + 60,
            retries={"total_max_attempts": 1},
            max_pool_connections=AT_ONCE,
            tcp_keepalive=True,
        )
        self._functions: dict[str, str] = {}
        self.left: list[str] = []
        self._zips: Mapping[str, bytes] = {}

    def __enter__(self) -> Account:
        try:
            self._zips = self._packages()
            self._make_bucket()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        sys.stderr.write("deleting the run's resources; Ctrl-C is ignored until this finishes\n")
        with uninterrupted():
            self.left = _remove(self.config, self.bucket_name, list(self._functions))

    def bucket(self) -> S3Bucket:
        """Connect to the run's bucket with fresh credentials."""
        keys = self._session.get_credentials().get_frozen_credentials()
        return S3Bucket.connect(
            self.config.store_endpoint,
            self.bucket_name,
            self.config.region,
            static(keys.access_key, keys.secret_key, keys.token),
        )

    def function(self, system: str, memory_mib: int, handler: str) -> str:
        """Return the name of a system's function with this memory, creating it if necessary.

        Systems never share a function, so none benefits from another's warm environments.
        """
        name = f"{PREFIX}{self.run}-{_slug(system)}-{memory_mib}"
        if name not in self._functions:
            self._functions[name] = handler  # Record it first, in case of an interrupt.
            self._control.create_function(
                FunctionName=name,
                Code={"ZipFile": self._zips[handler]},
                Architectures=[self._target.arch],
                PackageType="Zip",
                Description="GradsSharding benchmark, to be removed after its run",
                Runtime=self._target.runtime,
                Handler=handler,
                Role=self._role,
                MemorySize=memory_mib,
                Timeout=TIMEOUT_SECONDS,
                Environment={"Variables": {ORIGINS_VARIABLE: self.bucket().origin}},
            )
            self._wait(name)
        return name

    def body(self, key: str) -> bytes:
        """Download a whole object."""
        found: bytes = self.s3.get_object(Bucket=self.bucket_name, Key=key)["Body"].read()
        return found

    def _packages(self) -> dict[str, bytes]:
        """Build the zip for each handler: the reducer's package, and the same with the baseline added."""
        with tempfile.TemporaryDirectory(prefix="gradsharding-bench-") as folder:
            path = self._build(Path(folder), self._target).path
            ours = path.read_bytes()
            with zipfile.ZipFile(path, "a", zipfile.ZIP_DEFLATED) as archive:
                for name in BASELINE_FILES:
                    archive.write(BASELINES / name, name)
            return {HANDLER: ours, BASELINE_HANDLER: path.read_bytes()}

    def _make_bucket(self) -> None:
        region = self.config.region
        # S3 rejects us-east-1 as a LocationConstraint.
        place = {} if region == "us-east-1" else {"LocationConstraint": region}
        options = {"CreateBucketConfiguration": place} if place else {}
        self.s3.create_bucket(Bucket=self.bucket_name, **options)

    def _wait(self, name: str) -> None:
        deadline = time.monotonic() + _READY_SECONDS
        while True:
            ready = Readiness.of(self._control.get_function_configuration(FunctionName=name))
            if ready.ready:
                return
            if ready.broken or time.monotonic() > deadline:
                raise SystemExit(f"The Lambda function {name} {ready.why}")
            time.sleep(_POLL_SECONDS)


@contextlib.contextmanager
def uninterrupted() -> Iterator[None]:
    """Ignore SIGINT and SIGTERM. Works only in the main thread."""
    signals = (signal.SIGINT, signal.SIGTERM)
    before = {number: signal.signal(number, signal.SIG_IGN) for number in signals}
    try:
        yield
    finally:
        for number, handler in before.items():
            signal.signal(number, handler)


def remove(config: AwsConfig, run: str) -> list[str]:
    """Delete the resources of a killed run, and return the failures."""
    control = config.session().client("lambda")
    pages = control.get_paginator("list_functions").paginate()
    names = [f["FunctionName"] for page in pages for f in page["Functions"]]
    return _remove(config, f"{PREFIX}{run}", [n for n in names if n.startswith(f"{PREFIX}{run}-")])


def _remove(config: AwsConfig, bucket: str, functions: list[str]) -> list[str]:
    """Delete whichever resources exist, then print and return the failures."""
    session = config.session()
    failed: list[str] = []
    control, logs = session.client("lambda"), session.client("logs")
    retrying = Config(retries={"mode": "standard", "max_attempts": 5})
    s3 = session.client("s3", config=retrying)
    for name in functions:
        with _ignore_missing(failed, f"function {name}"):
            control.delete_function(FunctionName=name)
        with _ignore_missing(failed, f"log group /aws/lambda/{name}"):
            logs.delete_log_group(logGroupName=f"/aws/lambda/{name}")
    with _ignore_missing(failed, f"bucket {bucket}"):
        _remove_bucket(s3, bucket)
    if failed:
        sys.stderr.write("Delete these resources manually:\n")
        sys.stderr.writelines(f"  {line}\n" for line in failed)
    return failed


def _remove_bucket(s3: Any, bucket: str) -> None:
    """Empty and delete a bucket, retrying because a running function may still write to it."""
    deadline = time.monotonic() + _EMPTYING_SECONDS
    while True:
        for page in s3.get_paginator("list_objects_v2").paginate(Bucket=bucket):
            keys = [{"Key": found["Key"]} for found in page.get("Contents", ())]
            if keys:
                s3.delete_objects(Bucket=bucket, Delete={"Objects": keys, "Quiet": True})
        for page in s3.get_paginator("list_multipart_uploads").paginate(Bucket=bucket):
            for upload in page.get("Uploads", ()):
                with contextlib.suppress(s3.exceptions.NoSuchUpload):
                    s3.abort_multipart_upload(
                        Bucket=bucket, Key=upload["Key"], UploadId=upload["UploadId"]
                    )
        try:
            s3.delete_bucket(Bucket=bucket)
        except ClientError as error:
            if error.response["Error"]["Code"] != "BucketNotEmpty" or time.monotonic() > deadline:
                raise
            time.sleep(_POLL_SECONDS)
        else:
            return


@contextlib.contextmanager
def _ignore_missing(failed: list[str], what: str) -> Iterator[None]:
    try:
        yield
    except ClientError as error:
        details = error.response["Error"]
        if details["Code"] not in _GONE:
            failed.append(f"{what}: {details['Code']}: {str(details.get('Message', ''))[:300]}")
    except Exception as error:  # noqa: BLE001 - continue with the other resources
        failed.append(f"{what}: {type(error).__name__}")


def _slug(system: str) -> str:
    return "".join(c if c.isalnum() else "-" for c in system.lower())
