"""Parse a member's invitation file, and the access document that its URL returns.

Both contain presigned URLs, so no message or ``repr`` shows their content.
"""

import json
import os
import re
from collections.abc import Callable
from dataclasses import asdict, dataclass, field, replace
from pathlib import PureWindowsPath
from typing import Any
from urllib.parse import unquote, urlsplit

from gradsharding._shared.documents.keys import MODELS
from gradsharding._shared.documents.urls import (
    INVITATION_KIND,
    ObjectLocation,
    UrlSet,
    _count,
    _location,
    _parse_url_set,
    _rows,
    _text,
    _url,
    read_file,
    syntax_problem,
)
from gradsharding.errors import ResourceError

INVITATION_VERSION = 2
"""Follows the version of URL files, so that a release without invitations asks for an upgrade."""
DOCUMENT_VERSION = 1
REMOVED = "removed"
REPLACED = "replaced"
ANY_BUCKET = "*."
"""Starts the host of an origin that covers every bucket's subdomain."""
_HEAD_BYTES = 64 << 10
_FIELD = re.compile(rb'"(kind|member|client)"\s*:')


@dataclass(frozen=True, slots=True)
class Invitation:
    """A member's invitation to a series, as issued by ``gradsharding invite``.

    Attributes:
        member: The member's name.
        series: The name of the series.
        url: The presigned URL of the member's access document.
        expires: When the URL expires at the latest, in Unix seconds.
        fallback: An earlier URL to try if ``url`` stops working before it expires, as it does
            when the temporary credentials that signed it end.
        origin: Where the store was when the invitation was delivered, as ``scheme://host[:port]``.
            A host that starts with ``*.`` stands for all buckets of an endpoint. None means the
            origin of ``url``.
    """

    member: str
    series: str
    url: str = field(repr=False)
    expires: int
    fallback: Invitation | None = field(default=None, repr=False)
    origin: str | None = field(default=None, compare=False)

    @property
    def token(self) -> str:
        """The random name of the access document, which is the same in every renewed URL."""
        return urlsplit(self.url).path.rpartition("/")[2]

    @property
    def pointer_path(self) -> str:
        """The pointer's key, after its bucket unless the host names that. It identifies the series."""
        return unquote(urlsplit(self.url).path).rpartition(".access/")[0].lstrip("/")

    def to_document(self) -> dict[str, Any]:
        """Return the JSON document of the file. It contains the URL, so treat it as a secret."""
        document = {"version": INVITATION_VERSION, "kind": INVITATION_KIND, **_fields(self)}
        if self.fallback is not None:
            document["fallback"] = {"url": self.fallback.url, "expires": self.fallback.expires}
        if self.origin is not None:
            document["origin"] = self.origin
        return document

    @staticmethod
    def from_json(body: bytes, where: str) -> Invitation:
        """Parse the content of an invitation file.

        Args:
            body: The JSON document.
            where: The name of its source, which error messages start with.

        Returns:
            The invitation.

        Raises:
            ResourceError: The document is invalid or of an unsupported version.
        """
        return _parse(body, where, "invitation", INVITATION_VERSION, _invitation_file)


@dataclass(frozen=True, slots=True)
class Receipt:
    """The runner's statement about a member's stored update, which the member cannot read.

    Attributes:
        round: The round that the update was uploaded for.
        etag: The ETag of the stored update.
        rejection: Why the collecting round does not accept it at present, or empty.
    """

    round: int
    etag: str
    rejection: str = ""


@dataclass(frozen=True, slots=True)
class UnscoredModel:
    """A model that the pointer no longer names, and that an evaluator has yet to score.

    Attributes:
        round: The round that started from it.
        key: Its key, in the bucket of the pointer's model.
        etag: Its ETag.
        bytes: Its size.
        config: The names of the config files next to it, if no manifest lists them.
    """

    round: int
    key: str
    etag: str
    bytes: int
    config: tuple[str, ...] = ()


@dataclass(frozen=True, slots=True)
class AccessDocument:
    """The URLs that a member needs now. The runner of the series keeps them current.

    Attributes:
        invitation: The invitation, with a fresh URL for this document.
        renew_at: When to read the document again for fresher URLs, in Unix seconds.
        lifetime: The requested lifetime of URLs in seconds. Temporary credentials may shorten it.
        urls: The member's URLs, or None before the series has a pointer.
        best: The best model, which ``urls`` can read, or None.
        runner: The runner's own records. Sites ignore them.
        receipts: The member's updates that were rejected, or whose multipart upload is complete.
        is_certain: False if temporary credentials may end the URLs before they expire. None if
            the runner's release does not say.
        backlog: For an evaluator, the earlier models that await its scores, oldest first.
        scores_due: When the runner stops waiting for those scores and for the current model's, in
            Unix seconds, by the model's key. Empty if the runner's release does not say.
        is_for_secret: Whether only the operator has invited the member. It may have withheld the
            invitation from the member's Secret.
        is_insecure: Whether ``invite --insecure`` has accepted a store that does not shield the
            member. None if the release that invited it does not say.
        unusable: The ETags of the member's own unusable updates, if the pointer withholds them.
    """

    invitation: Invitation
    renew_at: int
    lifetime: int
    urls: UrlSet | None
    best: ObjectLocation | None = None
    runner: dict[str, Any] = field(default_factory=dict, repr=False)
    receipts: tuple[Receipt, ...] = ()
    is_certain: bool | None = None
    backlog: tuple[UnscoredModel, ...] = ()
    scores_due: dict[str, int] = field(default_factory=dict)
    is_for_secret: bool = False
    is_insecure: bool | None = None
    unusable: tuple[str, ...] = ()

    def all_urls(self) -> list[str]:
        """List every URL of the document. Treat them as secrets."""
        urls = [self.invitation.url]
        if self.invitation.fallback is not None:
            urls.append(self.invitation.fallback.url)
        if self.urls is not None:
            urls += self.urls.all_urls()
        return urls

    def to_json(self) -> bytes:
        """Serialize the document."""
        document = {
            "version": DOCUMENT_VERSION,
            **_fields(self.invitation),
            "renew_at": self.renew_at,
            "lifetime": self.lifetime,
            "urls": self.urls and self.urls.to_document(),
            "best": self.best and asdict(self.best),
            "runner": self.runner,
        }
        if self.receipts:
            document["receipts"] = [asdict(receipt) for receipt in self.receipts]
        if self.backlog:
            document["backlog"] = [asdict(model) for model in self.backlog]
        if self.scores_due:
            document["scores_due"] = self.scores_due
        if self.is_certain is not None:
            document["is_certain"] = self.is_certain
        if self.is_for_secret:
            document["is_for_secret"] = True
        if self.unusable:
            document["unusable"] = self.unusable
        if self.is_insecure is not None:
            document["is_insecure"] = self.is_insecure
        return json.dumps(document).encode()


@dataclass(frozen=True, slots=True)
class Revocation:
    """The notice that replaces an access document. ``revoked`` is ``removed`` or ``replaced``."""

    member: str
    revoked: str

    def to_json(self) -> bytes:
        """Serialize the notice."""
        return json.dumps({"version": DOCUMENT_VERSION, **asdict(self)}).encode()


def read_urls(file: str | os.PathLike[str]) -> UrlSet | Invitation:
    """Read a URL file or an invitation, once, since it may be a pipe. Raises ResourceError."""
    body = read_file(file)
    # A text search also recognizes a damaged invitation, which needs other advice than a URL file.
    text = body[:_HEAD_BYTES].replace(b"\0", b"")  # Windows PowerShell writes UTF-16
    fields = _FIELD.findall(text)
    return (Invitation if fields and b"client" not in fields else UrlSet).from_json(body, str(file))


def parse_access(body: bytes, where: str) -> AccessDocument | Revocation:
    """Parse what an invitation's URL returns. Raises ResourceError, prefixed with ``where``."""
    return _parse(body, where, "access document", DOCUMENT_VERSION, _access)


def _load(body: bytes) -> dict[str, Any]:
    try:
        document = json.loads(body)
    except json.JSONDecodeError as error:
        raise ValueError(syntax_problem(error)) from None
    except ValueError, RecursionError:
        document = None
    if not isinstance(document, dict):
        raise TypeError("expected a JSON object")
    return document


def _parse[T](
    body: bytes, where: str, kind: str, version: int, build: Callable[[dict[str, Any]], T]
) -> T:
    try:
        document = _load(body)
        if (found := _count(document, "version")) != version:
            raise ResourceError(
                f"{where} has version {found}, but this release supports version {version}: "
                "upgrade gradsharding"
            )
        return build(document)
    except (KeyError, TypeError, ValueError) as error:
        missing = ": the field is missing" if isinstance(error, KeyError) else ""
        raise ResourceError(
            f"{where} is not a valid {kind} ({error!s:.100}{missing}): ask the coordinator for a "
            "new invitation"
        ) from None


def _invitation(document: dict[str, Any]) -> Invitation:
    member = _text(document, "member")
    if member == ".." or PureWindowsPath(member).name != member:  # it names a local directory
        raise ValueError("member: expected a name without a path")
    series = _text(document, "series")
    fallback = None
    if (earlier := document.get("fallback")) is not None:
        fallback = Invitation(member, series, _url(earlier, "url"), _count(earlier, "expires"))
    return Invitation(member, series, _url(document, "url"), _count(document, "expires"), fallback)


def _invitation_file(document: dict[str, Any]) -> Invitation:
    """Also read the origin, which an access document must not be able to set."""
    origin = _url(document, "origin") if "origin" in document else None
    return replace(_invitation(document), origin=origin)


def _fields(invitation: Invitation) -> dict[str, Any]:
    return {
        "member": invitation.member,
        "series": invitation.series,
        "url": invitation.url,
        "expires": invitation.expires,
    }


def _receipt(row: dict[str, Any]) -> Receipt:
    rejection = _text(row, "rejection") if row.get("rejection") else ""
    return Receipt(_count(row, "round"), _text(row, "etag"), rejection)


def _unscored_model(row: dict[str, Any]) -> UnscoredModel:
    key = _text(row, "key")
    if not key.endswith(MODELS) or "\0" in key:  # a site may use it as a file name
        raise ValueError("backlog: expected the key of a model")
    config = row["config"]
    if not isinstance(config, list) or not all(isinstance(name, str) for name in config):
        raise TypeError("config: expected a list of file names")
    etag = _text(row, "etag")
    return UnscoredModel(_count(row, "round"), key, etag, _count(row, "bytes"), tuple(config))


def _access(document: dict[str, Any]) -> AccessDocument | Revocation:
    if "revoked" in document:
        return Revocation(_text(document, "member"), _text(document, "revoked"))
    if not isinstance(runner := document.get("runner", {}), dict):
        raise TypeError("runner: expected an object")
    is_certain = document.get("is_certain")
    if not isinstance(is_certain, bool | None):
        raise TypeError("is_certain: expected true or false")
    receipts = _rows(document, "receipts") if "receipts" in document else []
    backlog = _rows(document, "backlog") if "backlog" in document else []
    if not isinstance(scores_due := document.get("scores_due", {}), dict):
        raise TypeError("scores_due: expected an object")
    unusable = document.get("unusable", [])
    if not isinstance(unusable, list) or not all(isinstance(etag, str) for etag in unusable):
        raise TypeError("unusable: expected a list of ETags")
    return AccessDocument(
        _invitation(document),
        _count(document, "renew_at"),
        _count(document, "lifetime"),
        None if document["urls"] is None else _parse_url_set(document["urls"]),
        _location(document, "best") if "best" in document else None,
        runner,
        tuple(map(_receipt, receipts)),
        is_certain,
        tuple(map(_unscored_model, backlog)),
        {key: _count(scores_due, key) for key in scores_due},
        document.get("is_for_secret") is True,
        document["is_insecure"] is True if "is_insecure" in document else None,
        tuple(unusable),
    )
