"""Command lines and advice that suit a site on Windows."""

import re
import socket
import subprocess
import sys
from contextlib import contextmanager

import pytest

from gradsharding import trials
from gradsharding.cli.systems import join_command, split_command
from gradsharding.client import RetryPolicy, Store, download
from gradsharding.errors import StoreUnreachable


@contextmanager
def on_windows():
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(sys, "platform", "win32")
        patch.setattr("shutil.which", lambda name: None)
        yield


@pytest.mark.parametrize(
    ("text", "words"),
    [
        (r"C:\Users\O'Neil\train.py", [r"C:\Users\O'Neil\train.py"]),
        (r"C:\O'Neil\a.py C:\James'\data", [r"C:\O'Neil\a.py", r"C:\James'\data"]),
        (r'"C:\Pat O' + "'Neil\" 'a b'", [r"C:\Pat O'Neil", "a b"]),
        (r"'C:\Pat O'Neil\a.py' 'a b'", [r"C:\Pat O'Neil\a.py", "a b"]),
        ("-m'first run' 'a b'c 'd'", ["-mfirst run", "a bc", "d"]),
        ("O'Neil --name='a b' ''", ["O'Neil", "--name=a b", ""]),
        ("""-c "print('x')" '{"a": 1}'""", ["-c", "print('x')", '{"a": 1}']),
        ("""'O'"'"'Neil'""", ["O'Neil"]),
    ],
)
def test_apostrophes_in_names_are_kept_and_quotes_still_group(text, words):
    with on_windows():
        assert split_command(f"python {text}") == ["python", *words]


@pytest.mark.skipif(sys.platform == "win32", reason="needs sh")
def test_sh_passes_on_the_words_of_a_printed_command():
    words = ["python train.py", "O'Neil", "$HOME", "`pwd`", 'a"b', "a\\", "", "*", "a&b"]
    line = join_command(["printf", r"%s\n", *words])
    assert subprocess.check_output(["sh", "-c", line], text=True).splitlines() == words


def test_trials_name_wsl():
    with on_windows(), pytest.raises(ImportError, match="WSL"):
        _ = trials.simulate


@pytest.mark.parametrize("failure", [socket.gaierror, TimeoutError, ConnectionRefusedError])
@pytest.mark.parametrize(
    ("endpoint", "variables"),
    [
        ("https://store.invalid", ["HTTPS_PROXY"]),
        ("http://store.invalid", ["HTTP_PROXY"]),
        ("http://localhost", []),
    ],
)
def test_blocked_site_learns_which_variable_names_a_proxy(
    monkeypatch, tmp_path, failure, endpoint, variables
):
    def blocked(*arguments, **options):
        raise failure

    monkeypatch.setattr(socket, "getaddrinfo", blocked)
    store = Store(endpoint, "bucket", "KEY", "SECRET", retry_policy=RetryPolicy(tries=1))
    with pytest.raises(StoreUnreachable) as caught:
        download(store, "model", tmp_path / "model")
    assert re.findall(r"\w+_PROXY", str(caught.value)) == variables
