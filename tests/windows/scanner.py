"""Hold each new tensor file under a folder open for half a second, as a virus scanner does."""

import sys
import threading
import time
from contextlib import suppress
from pathlib import Path

folder = Path(sys.argv[1])
scanned = set()
print("scanning", flush=True)
while True:
    with suppress(OSError):  # the site is renaming or deleting the file
        for path in folder.rglob("*.safetensors"):
            version = (path, path.stat().st_mtime_ns)
            if version not in scanned and path.is_file():
                threading.Timer(0.5, path.open("rb").close).start()
                scanned.add(version)
                print(f"holding {path.name}", flush=True)
    time.sleep(0.02)
