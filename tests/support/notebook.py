"""Start a real notebook kernel."""

import asyncio
from contextlib import contextmanager

from jupyter_client import KernelManager
from jupyter_client.kernelspec import KernelSpecManager


@contextmanager
def notebook_kernel(desk):
    """Yield the manager and a client of a kernel that runs in the folder of a ``Desk``."""
    file = desk.folder / "kernel.json"
    environment = {**desk.environment, "IPYTHONDIR": str(desk.folder / "ipython")}
    manager = KernelManager(connection_file=str(file), ip="127.0.0.1")
    # Without the user's kernels, the default one is this interpreter.
    manager.kernel_spec_manager = KernelSpecManager(kernel_dirs=[])
    with (desk.folder / "output").open("w") as output:
        manager.start_kernel(cwd=desk.folder, env=environment, stdout=output, stderr=output)
    client = manager.client()
    client.start_channels(hb=False)
    try:
        yield manager, client
    finally:
        client.stop_channels()
        manager.shutdown_kernel(now=True)
        # jupyter_client sets a loop for its blocking calls, and leaves it open.
        asyncio.get_event_loop().close()
        asyncio.set_event_loop(None)
