"""Make a file impossible to examine."""

import errno
import os
import sys
from pathlib import Path

import pytest


@pytest.fixture
def deny(monkeypatch):
    """Deny access to one file. Its mode would not stop root."""

    def deny(denied):
        def guarded(function):
            def call(path, *arguments, **options):
                if str(path) == str(denied):
                    raise PermissionError(errno.EACCES, "Permission denied", str(path))
                return function(path, *arguments, **options)

            return call

        monkeypatch.setattr(os, "stat", guarded(os.stat))
        monkeypatch.setattr(Path, "open", guarded(Path.open))
        if sys.platform != "win32":  # there, exists() does not call os.stat
            assert not denied.exists()

    return deny
