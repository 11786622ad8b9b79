import sys

from support.client_fixtures import board, compressed

__all__ = ["board", "compressed"]

# Other systems get only a site's packages, and these tests need the coordinator's too.
collect_ignore = [] if sys.platform == "linux" else ["flower_apps", "joining"]
