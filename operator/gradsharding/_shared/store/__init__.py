"""Object store access. Rounds use the ``Bucket`` interface, which ``s3`` implements."""

from gradsharding._shared.store.bucket import Bucket, Completion, ObjectInfo

__all__ = ["Bucket", "Completion", "ObjectInfo"]
