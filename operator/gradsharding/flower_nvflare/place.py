"""The bucket that a server app and its client apps share.

``Place`` must stay in this module, because exported NVFlare jobs name it by its path, and a job's
sites may run another release than its server.
"""

from dataclasses import dataclass

from gradsharding._shared.store.credentials import resolve_endpoint, resolve_region
from gradsharding._shared.store.endpoint import PATH, VIRTUAL_HOST, aws_endpoint
from gradsharding._site.transport.connection.store import Store


@dataclass(frozen=True)
class Place:
    """The location of a bucket. It holds no credentials: each process finds its own.

    Attributes:
        endpoint: ``http[s]://host[:port]``. If None, each process uses its AWS environment
            variables or profile, and by default AWS S3.
        bucket: The bucket's name.
        region: If None, it is resolved like the endpoint, and defaults to us-east-1.
        addressing_style: ``Path`` or ``VirtualHost``. By default, ``VirtualHost`` is used only if
            no endpoint is configured.
    """

    # No slots: NVFlare serializes an object through its __dict__, and Flower copies it.
    endpoint: str | None
    bucket: str
    region: str | None = None
    addressing_style: str | None = None

    @property
    def style(self) -> str:
        """The effective addressing style."""
        return self.addressing_style or (PATH if self._configured_endpoint() else VIRTUAL_HOST)

    def _configured_endpoint(self) -> str | None:
        return self.endpoint or resolve_endpoint()

    def open(self) -> Store:
        """Open the bucket with this process's credentials, without sending it a request.

        Returns:
            The bucket.

        Raises:
            StoreRefused: No credentials were found, or a setting is invalid.
        """
        region = self.region or resolve_region()
        return Store.from_environment(
            self._configured_endpoint() or aws_endpoint(region),
            self.bucket,
            region=region,
            addressing_style=self.style,
        )
