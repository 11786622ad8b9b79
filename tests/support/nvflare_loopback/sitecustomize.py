"""Keep NVFlare's simulator on this machine. Python imports this file from PYTHONPATH.

A client that registers would learn its own address by connecting a UDP socket to 10.255.255.255.
"""

import runpy
from pathlib import Path

# Python imports only the first sitecustomize that it finds, so this one starts the guard.
runpy.run_path(str(Path(__file__).parents[1] / "address_guard/sitecustomize.py"))

from nvflare.private.fed import authenticator  # noqa: E402

authenticator._get_client_ip = lambda: "127.0.0.1"
