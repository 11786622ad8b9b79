"""One real MinIO server with TLS, whose certificate a test can replace. ``minio`` must be on PATH."""

import base64
import os
import socket
import ssl

import urllib3
from minio import Minio, MinioAdmin
from minio.credentials import StaticProvider
from support.authority import Authority
from support.e2e.federation import Store
from support.gateways.process import Process

KEYS = ("tls-root", "secret-of-the-tls-tests")


class TlsMinio:
    """A context manager that starts the server with a certificate of ``authority``.

    Attributes:
        bundle: A file with that CA's certificate, which the test may change.
        store: A ``Store`` with the root user's keys. It trusts only that CA.
    """

    def __init__(self, folder, *, address="127.0.0.1", region="", keys=KEYS, authority=None):
        self.authority = authority or Authority("root")
        self.address = address
        self._certificates = folder / "certificates"
        self._certificates.mkdir(parents=True)
        self._folder = folder
        self._server = None
        self.bundle = folder / "bundle.pem"
        self.bundle.write_text(self.authority.pem)
        with socket.create_server((address, 0)) as free:
            self._netloc = f"{address}:{free.getsockname()[1]}"
        self.endpoint = f"https://{self._netloc}"
        self.environment = {
            "MINIO_ROOT_USER": keys[0],
            "MINIO_ROOT_PASSWORD": keys[1],
            "MINIO_SITE_REGION": region,
            "MINIO_KMS_SECRET_KEY": f"test:{base64.b64encode(os.urandom(32)).decode()}",
            "MINIO_SCANNER_SPEED": "fastest",  # it counts the usage for quotas
            "MINIO_CI_CD": "on",
            "MINIO_UPDATE": "off",
            "MINIO_BROWSER": "off",
            "MINIO_CALLHOME_ENABLE": "off",
            "HOME": str(folder),
        }
        context = ssl.create_default_context(cadata=self.authority.pem)
        context.verify_flags |= ssl.VERIFY_X509_PARTIAL_CHAIN
        self._pool = urllib3.PoolManager(ssl_context=context, retries=5, timeout=60)
        self.store = Store(self.endpoint, keys, region or "us-east-1")
        options = {"region": self.store.region, "http_client": self._pool}
        self.store.minio = Minio(self._netloc, *keys, **options)
        self.admin = MinioAdmin(endpoint=self._netloc, credentials=StaticProvider(*keys), **options)

    def __enter__(self):
        self.show(self.authority)
        return self

    def __exit__(self, *_):
        self._pool.clear()
        self._server.stop()

    def show(self, authority, days=1):
        """Restart with a new certificate, which ends all connections. Negative days expire it."""
        if self._server is not None:
            self._server.stop()
        self._pool.clear()
        certificate, start, key = authority.issue(self.address, days).partition(
            "-----BEGIN PRIVATE"
        )
        (self._certificates / "public.crt").write_text(certificate + authority.pem)
        (self._certificates / "private.key").write_text(start + key)
        options = ["--address", self._netloc, "--certs-dir", self._certificates]
        command = ["minio", "server", *options, self._folder / "drive"]
        log = self._folder / "minio.log"
        self._server = Process(command, log, env=os.environ | self.environment)
        self._server.wait_for("API: https://")
