"""Locate the frozen files of each release.

A release inherits each file that its folder lacks from the release before it. Its ``changes/`` has
the differences, if the file is a description such as ``api.json``.
"""

import base64
import hashlib
import json
import lzma
from functools import lru_cache
from pathlib import Path

from compatibility.changes import with_changes

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
# Oldest first.
RELEASES = (
    "c209f8a",
    "a93e1ec",
    "7756355",
    "db02e346",
    "68a5aed1",
    "1c6ed214",
    "46e23b21",
    "bfc6f79a",
    "32e41800",
    "14a216d6",
    "75c5137d",
    "31a0c8e9",
    "1f84cefa",
)
LATEST = RELEASES[-1]


def folder_of(release):
    return HERE / "releases" / release


def files_of(release, name):
    """Return the whole file that a release has or inherits, and then the changes to it."""
    files = []
    for earlier in RELEASES[: RELEASES.index(release) + 1]:
        whole = folder_of(earlier) / name
        changes = folder_of(earlier) / "changes" / name
        if whole.exists():
            files = [whole]
        elif changes.exists():
            files.append(changes)
    return tuple(files)


def releases_with(name):
    """Return one release for each version of a file: the newest of those that share it."""
    newest = {files_of(release, name): release for release in RELEASES}
    return [release for files, release in newest.items() if files]


def api_of(release):
    """Return the interface of a release, with every name of its documented modules.

    The first releases were frozen with only some of those names. ``names/`` has them all, as
    ``surface.py`` describes them in a checkout of the release.
    """
    api = outline(release, "api.json")
    file = HERE / "names" / f"{release}.json"
    if file.exists():
        for module, names in json.loads(file.read_text("utf-8"))["python"].items():
            api["python"][module] = names | api["python"].get(module, {})
    return api


def digest_of(release):
    """Return one SHA-256 over the names and contents of all files of a release."""
    digest = hashlib.sha256()
    folder = folder_of(release)
    for name in sorted(f.relative_to(folder).as_posix() for f in folder.rglob("*") if f.is_file()):
        digest.update(f"{name}\n".encode() + hashlib.sha256((folder / name).read_bytes()).digest())
    return digest.hexdigest()


def _encode(body):
    """Keep JSON documents readable and compress everything else."""
    if body.startswith(b"{") and body.isascii():
        return {"$text": body.decode()}
    return {"$xz": base64.b64encode(lzma.compress(body, preset=1)).decode()}


def _decode(value):
    if "$text" in value:
        return value["$text"].encode()
    return _decompress(value["$xz"]) if "$xz" in value else value


@lru_cache(16)  # every state of a scenario repeats the same large updates
def _decompress(text):
    return lzma.decompress(base64.b64decode(text))


def dumps(value):
    """Serialize JSON data that may contain bytes."""
    return json.dumps(value, default=_encode, indent=1, sort_keys=True) + "\n"


def load(release, name, decode=_decode):
    value = {}
    files = files_of(release, name)
    assert files, f"{release} has no {name}"
    for file in files:
        value = with_changes(value, json.loads(file.read_text("utf-8"), object_hook=decode))
    return value


def outline(release, name):
    """Load a file without decoding its bytes, which is fast enough for test collection."""
    return load(release, name, decode=None)


SCENARIO_NAMES = sorted({f"scenarios/{file.name}" for file in HERE.glob("releases/*/scenarios/*")})
SCENARIOS = [(release, name) for name in SCENARIO_NAMES for release in releases_with(name)]
