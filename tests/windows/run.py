"""Run the sites' tests and a series under Wine, in a namespace without an uplink (``make windows``)."""

import argparse
import fcntl
import os
import shlex
import subprocess
import sys
import tempfile
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1]))

from ceph.packages import SetupError, output
from windows.downloads import CHECKOUT, install_programs, unpacked, wine_root

SITE_TESTS = ("tests/unit/site", "tests/integration/site")
SITE_MARKERS = "not server and not framework and not soak"
# With its own process IDs and mounts, the kernel removes all that the run leaves behind.
ISOLATED = ("unshare", "--net", "--pid", "--mount-proc", "--kill-child")
REGISTRY = (
    (r"HKCU\Software\Wine", "Version", "win10"),
    # NumPy calls functions that Wine's own C runtime lacks.
    (r"HKCU\Software\Wine\AppDefaults\python.exe\DllOverrides", "ucrtbase", "native,builtin"),
)
# After a crash, the debugger would wait forever. The others would offer downloads or add menus.
DISABLED = "winedbg.exe,mscoree,mshtml,winemenubuilder.exe="


def put_wine_on_path(cache):
    """Provide commands that run Wine in its own file system, which sees our files at their paths."""
    root = wine_root(cache)
    for folder in ("/dev", "/proc", tempfile.gettempdir(), CHECKOUT, cache):
        output(["mount", "--mkdir", "--rbind", folder, f"{root}{folder}"])
    commands = cache / "bin"
    commands.mkdir(exist_ok=True)
    enter = f'unshare --root={shlex.quote(str(root))} --wd="$PWD"'
    for name in ("wine", "wineserver"):
        (commands / name).write_text(f'#!/bin/sh\nexec {enter} /usr/bin/{name} "$@"\n')
        (commands / name).chmod(0o755)
    os.environ["PATH"] = f"{commands}{os.pathsep}{os.environ['PATH']}"


def start_wine(prefix):
    """Start Wine's services, which would otherwise keep the first program's output open."""
    os.environ.update(WINEPREFIX=str(prefix), WINEDLLOVERRIDES=DISABLED, WINEDEBUG="-all")
    prefix.mkdir(exist_ok=True)
    commands = [["wineserver", "--persistent"], ["wine", "wineboot"]]
    for key, name, value in REGISTRY:
        commands.append(["wine", "reg", "add", key, "/v", name, "/d", value, "/f"])
    log = prefix / "start.log"
    with log.open("w") as file:
        for command in commands:
            if subprocess.call(command, stdin=subprocess.DEVNULL, stdout=file, stderr=file):
                raise SetupError(f"{' '.join(command)} failed: see {log}.")


def run_site_tests(python, arguments):
    pytest = ["wine", python, "-m", "pytest", "-p", "no:cacheprovider", "-m", SITE_MARKERS]
    # Wine allocates sparse files in full, so each run would leave gigabytes in the cache.
    pytest += ["-o", "tmp_path_retention_policy=failed"]
    command = [*pytest, "-o", f"testpaths={' '.join(SITE_TESTS)}", *arguments]
    # pytest's bytecode holds the tests' paths, so Wine and Linux must not share it.
    environment = os.environ | {"PYTHONPYCACHEPREFIX": f"Z:{python.with_name('bytecode')}"}
    # Windows' Python cannot start if a standard stream is a Linux file.
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": subprocess.STDOUT}
    with subprocess.Popen(command, env=environment, bufsize=0, **pipes) as process:
        while printed := process.stdout.read(4096):
            os.write(sys.stdout.fileno(), printed)
    return process.returncode


def run_series(python, old_numpy, arguments):
    environment = os.environ | {"WINDOWS_PYTHON": str(python), "OLD_NUMPY": str(old_numpy)}
    command = [sys.executable, "-m", "pytest", "tests/windows", *arguments]
    return subprocess.call(command, env=environment)


def run_isolated(root, only, arguments):
    if output(["ip", "route", "show", "table", "all"]):
        raise SetupError("Wine may run only in a new network namespace: use `make windows`.")
    output(["ip", "link", "set", "lo", "up"])
    sources = [f"Z:{CHECKOUT / name}\n" for name in ("operator", "reducer_image")]
    (root / "python/Lib/site-packages/checkout.pth").write_text("".join(sources))
    python = root / "python/python.exe"
    put_wine_on_path(root.parent)
    statuses = []
    try:
        start_wine(root.parent / "wine-10")
        if only != "series":
            statuses.append(run_site_tests(python, arguments))
        if only != "tests":
            statuses.append(run_series(python, root / "old-numpy", arguments))
    finally:
        subprocess.call(["wineserver", "--kill"])  # it saves the registry
    return int(any(statuses))


def main():
    parser = argparse.ArgumentParser(description=__doc__, allow_abbrev=False)
    parser.add_argument("--only", choices=["tests", "series"], help="run one of the two parts")
    parser.add_argument("--unpacked", type=Path, help=argparse.SUPPRESS)
    options, arguments = parser.parse_known_args()
    if options.unpacked:  # this is the second start, inside the namespace
        return run_isolated(options.unpacked, options.only, arguments)
    if os.geteuid() != 0:
        raise SetupError("These tests create a network namespace and a mount: run them as root.")
    install_programs()
    caches = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache")
    cache = caches.absolute() / "gradsharding-windows"
    cache.mkdir(parents=True, exist_ok=True)
    # The namespace's first process must reap orphans, which a waiting shell does.
    shell = ["sh", "-c", '"$@"; exit $?', "sh"]
    with (cache / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)  # two runs would share one Wine server
        wine_root(cache)  # the namespace cannot download it
        again = [sys.executable, *sys.argv, "--unpacked", unpacked(cache)]
        return subprocess.call([*ISOLATED, *shell, *again])


if __name__ == "__main__":
    try:
        sys.exit(main())
    except SetupError as error:
        sys.exit(f"error: {error}")
