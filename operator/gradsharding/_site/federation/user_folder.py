"""Find the folder for a site's small records, which must outlast a cleared cache."""

import os
import sys
from pathlib import Path


def user_state_folder() -> Path:
    """Return this program's folder of per-user state. Raises OSError if there is none."""
    if (configured := Path(os.environ.get("XDG_STATE_HOME", ""))).is_absolute():
        return configured / "gradsharding"
    try:
        home = Path.home()
    except RuntimeError:
        raise OSError("the user has no home folder") from None
    usual = {"win32": "AppData/Local", "darwin": "Library/Application Support"}
    return home / usual.get(sys.platform, ".local/state") / "gradsharding"
