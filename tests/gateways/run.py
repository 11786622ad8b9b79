"""Run pytest beside a store, in a network namespace without an uplink (``make gateways``)."""

import argparse
import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from ceph.packages import SetupError, output, private_apt

from gradsharding._shared.store.embedded import EmbeddedStore

TRAEFIK = "traefik=3.7"
# With its own process IDs, the kernel ends all that the run has started, however the run ends.
ISOLATED = ("unshare", "--net", "--pid", "--mount-proc", "--kill-child")


def require(*programs):
    missing = [program for program in programs if not shutil.which(program)]
    if missing:
        raise SetupError(f"Install {', '.join(missing)}: see contributing/testing.md.")


def unpacked():
    """Return the folder that holds nginx and Traefik, and download them if it does not exist."""
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    programs = cache.absolute() / "gradsharding-gateways"
    if programs.is_dir():
        return programs
    require("apt-get", "micromamba")
    print(f"Unpacking nginx and Traefik into {programs} (once) ...", flush=True)
    cache.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=programs.parent) as name:
        folder = Path(name)
        output([*private_apt(folder), "download", "nginx"], cwd=folder)
        output(["dpkg-deb", "--extract", *folder.glob("*.deb"), folder / "debian"])
        channel = ["--override-channels", "--channel", "conda-forge"]
        output(["micromamba", "create", "--yes", "--prefix", folder / "conda", *channel, TRAEFIK])
        shutil.copy(folder / "conda/bin/traefik", folder / "debian/usr/sbin")
        (folder / "debian/usr/sbin").rename(programs)  # last, so an interrupted run starts again
    return programs


def run_tests(folder, checkout, arguments):
    output(["ip", "link", "set", "lo", "up"])
    with EmbeddedStore.start(folder) as store:
        store.create_bucket("federation")
        environment = os.environ | {
            "GATEWAYS_STORE": store.endpoint,
            "GATEWAYS_ACCESS_KEY": store.access_key,
            "GATEWAYS_SECRET_KEY": store.secret_key,
            "GATEWAYS_CHECKOUT": str(checkout.resolve()),
        }
        return subprocess.call([sys.executable, "-m", "pytest", *arguments], env=environment)


def main():
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument(
        "--checkout", type=Path, default=Path(__file__).parents[2], help="the code to test"
    )
    parser.add_argument("--store-dir", type=Path, help=argparse.SUPPRESS)
    options, arguments = parser.parse_known_args()
    if options.store_dir:  # this is the second start, inside the namespace
        return run_tests(options.store_dir, options.checkout, arguments)
    if not (options.checkout / "operator/gradsharding").is_dir():
        raise SetupError(f"{options.checkout} is not a checkout of this project.")
    if os.geteuid() != 0:
        raise SetupError("These tests create network namespaces: run them as root.")
    require("ip", "tc", "sysctl", "unshare", "nsenter", "openssl")
    environment = os.environ | {"PATH": f"{unpacked()}:{os.environ['PATH']}"}
    # The namespace's first process must reap orphans, which a waiting shell does.
    shell = ["sh", "-c", '"$@"; exit $?', "sh"]
    with tempfile.TemporaryDirectory() as folder:
        command = [*ISOLATED, *shell, sys.executable, *sys.argv, "--store-dir", folder]
        return subprocess.call(command, env=environment)


if __name__ == "__main__":
    try:
        sys.exit(main())
    except SetupError as error:
        sys.exit(f"error: {error}")
