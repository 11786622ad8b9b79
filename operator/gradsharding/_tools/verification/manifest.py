"""Read what verification needs from a parsed manifest, and reject values that no round writes."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from gradsharding._coordinator.planning.inputs.layout import Selection
from gradsharding._coordinator.planning.inputs.participant import UpdateObject
from gradsharding._coordinator.rounds.results import damaged_manifest
from gradsharding._shared.documents.keys import MANIFEST_SUFFIX
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.documents.shapes import DocumentError
from gradsharding._shared.store import Bucket, ObjectInfo
from gradsharding._tools.verification import reference
from gradsharding.errors import RoundFailed
from gradsharding.errors.reason import Reason
from gradsharding.formats import format_of
from gradsharding.formats.names import is_index
from gradsharding_reducer.custom.declaration import CustomFunction, read_function
from gradsharding_reducer.document import ContractError, Reader
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.methods.base import AggregationMethod
from gradsharding_reducer.methods.custom import Custom
from gradsharding_reducer.task import DELTAS, MAX_WEIGHT, WEIGHTS


class UsedUpdate(NamedTuple):
    """An update that the round used, pinned to the version that it read."""

    key: str
    etag: str
    version_id: str | None
    weight: int
    own_weight: int | None = None
    """The weight before capping, or None if it was not capped."""
    files: tuple[UpdateObject, ...] = ()
    """The files of a multi-file update, whose ``key`` is that of the index."""
    is_encoded: bool = False
    """Whether it stores an aggregated tensor in another dtype or encoding than the output."""
    staleness: int = 0
    discount: float = 1.0

    @property
    def objects(self) -> tuple[UpdateObject, ...]:
        """The objects that contain its tensors."""
        return self.files or (UpdateObject(self.key, self.etag, self.version_id),)


class BaseState(NamedTuple):
    """The base model and the optimizer state vectors, by name, that a round started from."""

    deltas: bool
    base: UpdateObject
    vectors: Mapping[str, UpdateObject]


class CommittedRound:
    """The round that wrote ``key`` in ``output``, according to its manifest.

    The constructor and the methods raise RoundFailed for values that no round writes.
    """

    def __init__(self, output: Bucket, key: str) -> None:
        self.output = output
        self.key = key
        self.manifest = _read_manifest(output, key)
        self.participants = self.updates("participants")
        self.require(self.participants)
        self.weights = [participant.weight for participant in self.participants]
        self._check_shares()
        self.custom = self._custom()
        self.method = self._method() if self.custom is None else Custom(self.custom)
        self.parameters = self.manifest.parameters if self.custom is None else {}
        self.require(self.method.refusal(self.parameters) is None)
        self.require(self.method.takes_weights or set(self.weights) == {1})
        if any(participant.staleness for participant in self.participants):
            self.require(self.method.takes_clipping and self.base_state().deltas)

    def require(self, condition: object) -> None:
        """Reject the manifest unless a condition holds that every round satisfies."""
        if not condition:
            raise RoundFailed(
                Reason.MANIFEST_UNREADABLE,
                f"{self.key}{MANIFEST_SUFFIX} is not a valid round manifest: it has been modified",
            )

    def modified(self, evidence: str) -> RoundFailed:
        """Build the failure for a manifest that contradicts a recomputed value."""
        message = f"{self.key}{MANIFEST_SUFFIX} has been modified: {evidence}"
        return RoundFailed(Reason.MANIFEST_UNREADABLE, message)

    def stat(self, key: str, consequence: str) -> ObjectInfo:
        """Look up one of the round's outputs. ``consequence`` ends the message if it is gone."""
        info = self.output.stat(key)
        if info is None:
            message = f"{self.output.name}/{key} no longer exists, {consequence}"
            raise RoundFailed(Reason.NO_OUTPUT, message)
        return info

    def updates(self, name: str) -> list[UsedUpdate]:
        """Read the list of ``participants`` or of ``unchosen`` updates."""
        return [self._participant(row) for row in self.manifest.document.get(name, ())]

    def base_state(self) -> BaseState:
        """Read the base model and the previous optimizer state."""
        document = self.manifest.document
        content = self.manifest.content
        self.require(content in (WEIGHTS, DELTAS) and {"base", "state_before"} <= document.keys())
        vectors = {name: self._pinned(row) for name, row in document["state_before"].items()}
        return BaseState(content == DELTAS, self._pinned(document["base"]), vectors)

    def positive(self, value: float | None) -> float | None:
        """Validate the clipping norm or the noise multiplier, if the round has one."""
        self.require(value is None or value > 0)
        return None if value is None else float(value)

    def selection(self) -> Selection | None:
        """Read the tensor selection, or None if the round used all tensors."""
        rows = self.manifest.document.get("tensors")
        if rows is None:
            return None
        self.require(rows and rows.keys() <= {"include", "exclude"})
        return Selection(**rows)

    def _participant(self, row: Mapping[str, Any]) -> UsedUpdate:
        key = row["key"]
        weight = row.get("weight", 0)
        own = row.get("own_weight")
        self.require(_is_pinned(row) and is_index(key) == ("files" in row))
        self.require(1 <= weight <= MAX_WEIGHT and (own is None or weight < own <= MAX_WEIGHT))
        files = tuple(map(self._pinned, row.get("files", ())))
        self.require(files or format_of(key) is not None)
        staleness = row.get("staleness", 0)
        discount = float(row.get("discount", 1))
        self.require(0 < discount <= 1 and (staleness or discount == 1))
        pinned = key, row["etag"], row["version_id"]
        return UsedUpdate(*pinned, weight, own, files, "bytes" in row, staleness, discount)

    def _pinned(self, row: Mapping[str, Any]) -> UpdateObject:
        self.require(_is_pinned(row) and format_of(row["key"]) is not None)
        return UpdateObject(row["key"], row["etag"], row["version_id"])

    def _check_shares(self) -> None:
        """Validate the weights against the manifest's ``max_weight_share``."""
        share = self.manifest.max_weight_share
        self.require(share is None or 0 < share <= 1)
        own = [participant.own_weight or participant.weight for participant in self.participants]
        if self.weights != (own if share is None else reference.capped(own, share)):
            raise self.modified("its weights do not match own_weight and max_weight_share")

    def _custom(self) -> CustomFunction | None:
        document = self.manifest.custom
        self.require((document is not None) == (self.manifest.method == Custom.name))
        if document is None:
            return None
        self.require(len(self.participants) <= Custom.most_updates)
        try:
            return read_function(Reader(document, "method.custom"))
        except ContractError as error:
            raise self.modified(str(error)) from None

    def _method(self) -> AggregationMethod:
        name = self.manifest.method
        known = sorted([*reference.METHODS, *reference.OPTIMIZERS])
        self.require(name is not None)
        if name not in METHODS or name not in known:
            raise RoundFailed(
                Reason.METHOD_UNKNOWN,
                f"{self.key}{MANIFEST_SUFFIX} specifies the unknown method {name!r:.80} "
                f"(supported: {', '.join(known)}): verify with the release that ran the round",
            )
        return METHODS[name]


def _read_manifest(output: Bucket, key: str) -> Manifest:
    body = output.get(key + MANIFEST_SUFFIX)
    where = f"{output.name}/{key}{MANIFEST_SUFFIX}"
    if body is None:
        raise RoundFailed(
            Reason.NO_MANIFEST, f"{where} does not exist: only a completed round can be verified"
        )
    try:
        return Manifest.from_json(body)
    except DocumentError as error:
        raise damaged_manifest(where, error) from None


def _is_pinned(row: Mapping[str, Any]) -> bool:
    return row.get("etag") is not None and "version_id" in row
