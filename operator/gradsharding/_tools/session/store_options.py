"""The store settings that a user gives as flags or arguments.

The client commands import this module, so it must load without the ``operator`` extra.
"""

from __future__ import annotations

from dataclasses import dataclass, replace
from typing import TYPE_CHECKING, Self

if TYPE_CHECKING:
    from gradsharding._site.transport.connection.store import Store
    from gradsharding.api.sections import StoreSpec


@dataclass(frozen=True, slots=True)
class StoreOptions:
    """How to reach a store. None leaves a setting to the resource or the AWS configuration."""

    profile: str | None = None
    endpoint: str | None = None
    region: str | None = None
    addressing_style: str | None = None

    def with_defaults(self, store: StoreSpec) -> Self:
        """Take the settings that were not given from a resource."""
        return replace(
            self,
            endpoint=self.endpoint or store.endpoint,
            region=self.region or store.region,
            addressing_style=self.addressing_style or store.addressing_style,
        )

    def open(self, bucket: str) -> Store:
        """Open a bucket for the client library with ambient credentials. Raises StoreRefused."""
        from gradsharding._site.transport.connection.store import open_store

        return open_store(bucket, self.endpoint, self.region, self.profile, self.addressing_style)
