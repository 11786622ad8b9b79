"""Run pytest in a network namespace that can hold a distributed MinIO (``make distributed-minio``).

``minio`` must be on ``PATH``. All arguments but ``--checkout`` are passed to pytest.
"""

import argparse
import os
import subprocess
import sys
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from ceph.packages import SetupError
from gateways.run import ISOLATED, require, unpacked

ADDRESS = "10.98.0.1"
"""MinIO rejects peers in 127.0.0.0/8, so the namespace's loopback device gets a second address."""
# The namespace's first process must reap orphans, which a waiting shell does.
SET_UP_AND_RUN = f'ip link set lo up && ip address add {ADDRESS}/32 dev lo && "$@"; exit $?'


def main():
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument(
        "--checkout", type=Path, default=Path(__file__).parents[2], help="the code to test"
    )
    options, arguments = parser.parse_known_args()
    if not (options.checkout / "operator/gradsharding").is_dir():
        raise SetupError(f"{options.checkout} is not a checkout of this project.")
    if os.geteuid() != 0:
        raise SetupError("These tests create a network namespace: run them as root.")
    require("minio", "ip", "unshare")
    environment = os.environ | {
        "PATH": f"{unpacked()}:{os.environ['PATH']}",
        "DISTRIBUTED_MINIO_ADDRESS": ADDRESS,
        "DISTRIBUTED_MINIO_CHECKOUT": str(options.checkout.resolve()),
    }
    pytest = [sys.executable, "-m", "pytest", *arguments]
    return subprocess.call([*ISOLATED, "sh", "-c", SET_UP_AND_RUN, "sh", *pytest], env=environment)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except SetupError as error:
        sys.exit(f"error: {error}")
