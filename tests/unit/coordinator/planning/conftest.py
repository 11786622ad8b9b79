from support.round_fixtures import bucket, store

__all__ = ["bucket", "store"]
