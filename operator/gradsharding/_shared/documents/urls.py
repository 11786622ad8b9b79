"""Parse the URL file of a client without credentials: ``version`` and the fields of ``UrlSet``.

A presigned URL is a credential for its object, so no message or ``repr`` shows one.
"""

import json
import os
import re
from dataclasses import asdict, dataclass, field
from pathlib import Path
from typing import Any
from urllib.parse import urlsplit

from gradsharding._shared.documents.keys import MODELS
from gradsharding.errors import ResourceError

VERSION = 1
INVITATION_KIND = "Invitation"
_USUAL_BYTES = 1 << 20
_MAX_BYTES = 256 << 20
_FALLBACK = "fallback_multipart"
"""Sites up to 0.5.0 ignore this key. They always use ``multipart``, and fail if POST is blocked."""
_UNUSABLE = re.compile(r"[\x00\ud800-\udfff]")
"""JSON can escape these characters, but they cannot be part of a file name or an object key."""


@dataclass(frozen=True, slots=True)
class ObjectLocation:
    """The bucket and key of an object."""

    bucket: str
    key: str


@dataclass(frozen=True, slots=True)
class Read:
    """An object that may be read."""

    bucket: str
    key: str
    url: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class ConfigUrl:
    """A config file, by its path relative to a model. One URL serves every model of the set."""

    name: str
    url: str = field(repr=False)


@dataclass(frozen=True, slots=True)
class Multipart:
    """A multipart upload that the issuer started. It can be used for one update."""

    upload_id: str = field(repr=False)
    part_bytes: int
    """The size of each part but the last."""
    parts: tuple[str, ...] = field(repr=False)
    """The URL of each part, in order."""
    complete: str = field(repr=False)
    list: str = field(repr=False)
    """The ListParts URL, used to resume an interrupted upload."""
    is_fallback: bool = False
    """Whether to use it only if a single PUT exceeds a gateway's limits."""


@dataclass(frozen=True, slots=True)
class UpdateUrls:
    """The URLs for uploading one update. ``round`` is None outside a series."""

    round: int | None
    bucket: str
    key: str
    put: str = field(repr=False)
    """The URL for a single PUT of at most 5 GiB."""
    multipart: Multipart | None


@dataclass(frozen=True, slots=True)
class UrlSet:
    """The presigned URLs of one client, as issued by ``gradsharding upload-urls``.

    Attributes:
        client: The client's name.
        expires: When the URLs expire, in Unix seconds.
        pointer: The pointer of a series, or None for a single round.
        model: The output of a single round, or None for a series.
        reads: The objects that the client may read.
        updates: The upload URLs of each round.
        config: The config and tokenizer files of the models.
        status: In an invited member's set, the upload URLs of its status notices, in round order.
    """

    client: str
    expires: int
    pointer: ObjectLocation | None
    model: ObjectLocation | None
    reads: tuple[Read, ...]
    updates: tuple[UpdateUrls, ...]
    config: tuple[ConfigUrl, ...] = ()
    status: tuple[UpdateUrls, ...] = ()

    def all_urls(self) -> list[str]:
        """List every URL of the set. Treat them as secrets."""
        urls = [read.url for read in self.reads]
        urls += [config.url for config in self.config]
        for update in (*self.updates, *self.status):
            urls.append(update.put)
            if (multipart := update.multipart) is not None:
                urls += [*multipart.parts, multipart.complete, multipart.list]
        return urls

    def to_document(self) -> dict[str, Any]:
        """Return the JSON document of a URL file. It contains the URLs, so treat it as a secret."""
        document = {"version": VERSION, **asdict(self)}
        if not self.config:
            del document["config"]
        if not self.status:
            del document["status"]
        for row in document["updates"]:
            if row["multipart"] is None:
                continue
            is_fallback = row["multipart"].pop("is_fallback")
            if is_fallback:
                row[_FALLBACK] = row["multipart"]
                row["multipart"] = None
        return document

    @staticmethod
    def read(file: str | os.PathLike[str]) -> UrlSet:
        """Read a URL file.

        Args:
            file: The path of the file.

        Returns:
            The client's URLs.

        Raises:
            ResourceError: The file is unreadable, invalid or of an unsupported version.
        """
        return UrlSet.from_json(read_file(file), str(file))

    @staticmethod
    def from_json(body: bytes, where: str) -> UrlSet:
        """Parse the content of a URL file.

        Args:
            body: The JSON document.
            where: The name of its source, which error messages start with.

        Returns:
            The client's URLs.

        Raises:
            ResourceError: The document is invalid or of an unsupported version.
        """
        if len(body) > _MAX_BYTES:
            raise ResourceError(
                f"{where} exceeds the {_MAX_BYTES >> 20} MiB of a URL file: check its name, or "
                "request a file for fewer rounds"
            )
        try:
            document = json.loads(body)
        except json.JSONDecodeError as error:
            raise ResourceError(
                f"{where} is not a URL file ({syntax_problem(error)}): "
                "fix it, or create one with gradsharding upload-urls"
            ) from None
        except ValueError, RecursionError:
            document = None
        if not isinstance(document, dict) or "version" not in document:
            raise ResourceError(
                f"{where} is not a URL file: create one with gradsharding upload-urls"
            )
        if document.get("kind") == INVITATION_KIND:
            raise ResourceError(
                f"{where} is an invitation, not a URL file: start join or a Federation with it"
            )
        version = document["version"]
        if not isinstance(version, int | float):
            found = "text" if isinstance(version, str) else "not a number"
            raise ResourceError(
                f'{where} is not a valid URL file ("version" is {found}): '
                f"write the number {VERSION} without quotes, or request a new URL file"
            )
        if version != VERSION:
            raise ResourceError(
                f"{where} has version {version!r:.20}, but this release supports "
                f"version {VERSION}: upgrade gradsharding, or request a new URL file"
            )
        try:
            return _parse_url_set(document)
        except (KeyError, TypeError, ValueError) as error:
            missing = ": the field is missing" if isinstance(error, KeyError) else ""
            raise ResourceError(
                f"{where} is not a valid URL file (at {error!s:.60}{missing}): "
                "create a new one with gradsharding upload-urls"
            ) from None


def read_file(file: str | os.PathLike[str]) -> bytes:
    """Read a URL file or an invitation. Raises ResourceError."""
    try:
        with Path(file).open("rb") as opened:
            # Python allocates all that a read asks for, which is slow on some systems.
            content = opened.read(_USUAL_BYTES)
            if len(content) == _USUAL_BYTES:
                content += opened.read(_MAX_BYTES + 1 - _USUAL_BYTES)
            return content
    except OSError as error:
        raise ResourceError(f"{file} cannot be read: {error.strerror}") from None


def syntax_problem(error: json.JSONDecodeError) -> str:
    """Describe a syntax error and its position, without quoting the text, which holds URLs."""
    if not error.doc.strip():
        return "it is empty"
    cause = error.msg.removesuffix(" at").removesuffix(" starting")
    cause = cause[0].lower() + cause[1:]
    if "trailing comma" in cause:
        cause = "trailing comma"
    elif error.pos >= len(error.doc):
        cause = "the file is cut off"
    return f"invalid JSON at line {error.lineno}, column {error.colno}: {cause}"


def _parse_url_set(document: dict[str, Any]) -> UrlSet:
    client = _text(document, "client")
    if Path(client).name != client or client == "..":  # it becomes a local directory name
        raise ValueError("client: expected a name without a path")
    return UrlSet(
        client=client,
        expires=_count(document, "expires"),
        pointer=_location(document, "pointer"),
        model=_model(document),
        reads=tuple(
            Read(_text(row, "bucket"), _text(row, "key"), _url(row, "url"))
            for row in _rows(document, "reads")
        ),
        updates=tuple(_update(row) for row in _rows(document, "updates")),
        config=tuple(
            ConfigUrl(_text(row, "name"), _url(row, "url"))
            for row in (_rows(document, "config") if "config" in document else ())
        ),
        status=tuple(map(_update, _rows(document, "status"))) if "status" in document else (),
    )


def _update(row: dict[str, Any]) -> UpdateUrls:
    return UpdateUrls(
        round=None if row["round"] is None else _count(row, "round"),
        bucket=_text(row, "bucket"),
        key=_text(row, "key"),
        put=_url(row, "put"),
        multipart=_multipart(row),
    )


def _multipart(update: dict[str, Any]) -> Multipart | None:
    is_fallback = update["multipart"] is None
    row = update.get(_FALLBACK) if is_fallback else update["multipart"]
    if row is None:
        return None
    parts = row["parts"]
    if not isinstance(parts, list):
        raise TypeError("parts: expected a list")
    urls = tuple(_url({"parts": part_url}, "parts") for part_url in parts)
    if not urls or not _count(row, "part_bytes"):
        raise ValueError("part_bytes: expected a size and at least one part")
    return Multipart(
        _text(row, "upload_id"),
        _count(row, "part_bytes"),
        urls,
        _url(row, "complete"),
        _url(row, "list"),
        is_fallback,
    )


def _rows(document: dict[str, Any], name: str) -> list[dict[str, Any]]:
    rows = document[name]
    if not isinstance(rows, list) or not all(isinstance(row, dict) for row in rows):
        raise TypeError(f"{name}: expected a list of objects")
    return rows


def _location(document: dict[str, Any], name: str) -> ObjectLocation | None:
    row = document[name]
    return None if row is None else ObjectLocation(_text(row, "bucket"), _text(row, "key"))


def _model(document: dict[str, Any]) -> ObjectLocation | None:
    """Parse the model's location. Its name becomes a local file, so it must have a model suffix."""
    location = _location(document, "model")
    if location is not None and not location.key.endswith(MODELS):
        raise ValueError("model: expected the key of a model file")
    return location


def _text(document: dict[str, Any], name: str) -> str:
    value = document[name]
    if not isinstance(value, str) or not value or _UNUSABLE.search(value):
        raise ValueError(f"{name}: expected valid text")
    return value


def _url(document: dict[str, Any], name: str) -> str:
    value = _text(document, name)
    try:
        parsed = urlsplit(value)
        is_valid = parsed.scheme in ("http", "https") and bool(parsed.hostname) and parsed.port != 0
        # urllib3 ends the host at a backslash, and would connect to another one than we see.
        is_valid = is_valid and "\\" not in parsed.netloc
    except ValueError:  # also for an invalid port
        is_valid = False
    if not is_valid or not value.isprintable():  # urlsplit ignores line breaks
        raise ValueError(f"{name}: expected an HTTP or HTTPS URL")
    if "&amp;" in parsed.query:  # the store would only report a wrong signature
        raise ValueError(f"{name}: & became &amp; in a mail or web page")
    return value


def _count(document: dict[str, Any], name: str) -> int:
    value = document[name]
    if isinstance(value, bool) or not isinstance(value, int) or not 0 <= value < 2**63:
        raise ValueError(f"{name}: expected a whole number without quotes")
    return value
