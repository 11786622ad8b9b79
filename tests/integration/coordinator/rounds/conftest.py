from support.round_fixtures import bucket, platform, store

__all__ = ["bucket", "platform", "store"]
