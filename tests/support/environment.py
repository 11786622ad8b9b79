"""Keep the settings of whoever runs the tests away from the tests and their child processes."""

import json
import locale
import os
import sys
import time
from contextlib import contextmanager, suppress

import pytest

# Read by Rich, Typer or Python itself. Typer forces colors when it sees GITHUB_ACTIONS.
_TERMINAL = (
    "COLORTERM",
    "COLUMNS",
    "FORCE_COLOR",
    "GITHUB_ACTIONS",
    "LINES",
    "NO_COLOR",
    "PY_COLORS",
    "PYTHON_COLORS",
    "TERMINAL_WIDTH",
    "TTY_",
    "TYPER_",
    "_TYPER_",
)
_LOCALE = ("LANG", "LC_", "PYTHONIOENCODING", "PYTHONUTF8")
_PROXY = ("all_proxy", "http_proxy", "https_proxy", "no_proxy")
_CLUSTER_STORE_ACCESS = (
    "AWS_ACCESS_KEY_ID",
    "AWS_CA_BUNDLE",
    "AWS_REGION",
    "AWS_SECRET_ACCESS_KEY",
    "AWS_SESSION_TOKEN",
)
# Without these, credentials would come from the home folder or the instance metadata service.
NO_AWS_DEFAULTS = {
    "AWS_CONFIG_FILE": os.devnull,
    "AWS_EC2_METADATA_DISABLED": "true",
    "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
    "BOTO_CONFIG": os.devnull,
}
# A variable, because the workers of pytest-xdist inherit an environment that is already isolated.
_SAVED_PROXY = "TESTS_CALLER_PROXY_SETTINGS"


def isolate():
    """Reset colors, width, locale, time zone, proxy and AWS settings.

    Call this before importing Typer, which reads its variables once. A caller who names a store
    keeps the settings that reach it. The CA variables of pip and OpenSSL always stay.
    """
    _remove(_TERMINAL)
    os.environ["TERM"] = "xterm"
    _reset_locale()
    os.environ["TZ"] = "UTC"
    if hasattr(time, "tzset"):  # not on Windows, where the client's tests also run
        time.tzset()
    _drop_unsearchable_path_entries()

    proxy = {name: value for name, value in os.environ.items() if name.lower() in _PROXY}
    os.environ.setdefault(_SAVED_PROXY, json.dumps(proxy))
    if os.environ.get("S3_CONTRACT_ENDPOINT"):
        return  # the contract accepts every source of credentials, including profiles
    if os.environ.get("S3_ENDPOINT") or os.environ.get("MINIO_ENDPOINT"):
        _reset_aws(keep=_CLUSTER_STORE_ACCESS)
        return
    _reset_aws()
    for name in proxy:
        del os.environ[name]


def without_aws():
    """Return the environment for a child process that must find no AWS settings."""
    others = {name: value for name, value in os.environ.items() if not name.startswith("AWS_")}
    return others | NO_AWS_DEFAULTS


@contextmanager
def callers_proxy():
    """Allow a download, through the caller's proxy. Servers on this machine are reached directly."""
    saved = json.loads(os.environ.get(_SAVED_PROXY, "{}"))
    direct = saved.get("no_proxy", saved.get("NO_PROXY", ""))
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TESTS_MAY_DOWNLOAD", "1")  # for `support.address_guard`
        for name, value in saved.items():
            patch.setenv(name, value)
        if saved and direct != "*":
            for name in ("no_proxy", "NO_PROXY"):
                patch.setenv(name, f"localhost,127.0.0.1,{direct}".rstrip(","))
        yield


def _drop_unsearchable_path_entries():
    """With such an entry, starting a missing program fails with "Permission denied"."""
    searchable = [folder for folder in os.get_exec_path() if os.access(f"{folder}/.", os.X_OK)]
    os.environ["PATH"] = os.pathsep.join(searchable)


def _reset_locale():
    _remove(_LOCALE)
    # Older versions of macOS have no C.UTF-8.
    os.environ["LANG"] = "en_US.UTF-8" if sys.platform == "darwin" else "C.UTF-8"
    # This process chose the default encoding of its files when it started.
    with suppress(locale.Error):
        locale.setlocale(locale.LC_CTYPE, "")


def _reset_aws(keep=()):
    _remove(("AWS_",), keep)
    os.environ.update(NO_AWS_DEFAULTS)


def _remove(prefixes, keep=()):
    for name in list(os.environ):
        if name.startswith(prefixes) and name not in keep:
            del os.environ[name]
