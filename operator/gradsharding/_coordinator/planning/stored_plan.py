"""The fields of a plan and their stored form. Unused fields are omitted, so digests are stable."""

import hashlib
import json
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, Self

from gradsharding._coordinator.planning.inputs.encodings import span_tables
from gradsharding._coordinator.planning.inputs.layout import TensorLayout
from gradsharding._coordinator.planning.inputs.participant import ExcludedUpdate, Participant
from gradsharding._coordinator.planning.inputs.secure import SecurePlan
from gradsharding._coordinator.planning.outputs.base_model import (
    BaseModelPlan,
    PatchOutput,
    StateVector,
)
from gradsharding._coordinator.planning.outputs.parts import PlannedPart
from gradsharding._coordinator.planning.outputs.split import OutputFile
from gradsharding._coordinator.planning.sizing import memory
from gradsharding.errors import ModelWarning
from gradsharding_reducer.custom.declaration import read_function
from gradsharding_reducer.document import Reader
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.task import ContractError, Method, Span, canonical_json

PLAN_VERSION = 1


@dataclass(frozen=True)
class StoredPlan:
    """The fields of one revision. Those with defaults are stored only if they are set."""

    round: str
    revision: int
    spec_digest: str
    method: Method
    participants: tuple[Participant, ...]
    rejected: tuple[ExcludedUpdate, ...]
    surplus: tuple[ExcludedUpdate, ...]
    excluded: tuple[ExcludedUpdate, ...]
    layout: TensorLayout
    metadata: Mapping[str, str]
    output_key: str
    upload: str
    header_length: int
    parts: tuple[PlannedPart, ...]
    shards: tuple[tuple[int, int], ...]
    """First and last part number of each shard."""
    sizing: memory.Sizing
    uploads_lost: int
    """Number of earlier revisions that ended because their upload was lost."""
    ignored: Mapping[str, int] = field(default_factory=dict)
    """Counts, by suffix, of the objects under the prefix that belong to no update."""
    tensors: Mapping[str, Sequence[str]] = field(default_factory=dict)
    """The include and exclude patterns that select tensors."""
    max_weight_share: float | None = None
    """The cap on each participant's share of the total weight."""
    base_model: BaseModelPlan | None = None
    """The base model, state vectors and patch, if the round has them. Stored as ``server``."""
    max_norm: float | None = None
    """The clipping norm."""
    noise_multiplier: float | None = None
    freezes_integers: bool = False
    """Whether integers and booleans keep the base's values. Releases up to 0.11.0 averaged them."""
    distances: tuple[float, ...] | None = None
    """Pairwise squared distances, for a method that needs them. None until measured."""
    split: tuple[OutputFile, ...] = ()
    """The files of a multi-file output, whose index is stored under ``output_key``."""
    warnings: tuple[ModelWarning, ...] = ()
    """The warnings of the collection, which cannot be derived from the other fields."""
    buffers: tuple[str, ...] | None = None
    """The patterns that selected the layout's statistics, or None for the default names."""
    members: tuple[str, ...] = ()
    """The names of the members when collection ended. Empty if anyone's update counted."""
    absent: tuple[str, ...] = ()
    """The members without any update."""
    prefixes: tuple[str, ...] = ()
    """With late updates, the prefixes that the round read, oldest first. Otherwise empty."""
    secure: SecurePlan | None = None
    """The parameters that unmask the participants' sum, if their updates are masked."""
    salt: str = ""
    """With noise, random text. Sites see the digest, which could confirm a guess of an ETag."""

    @property
    def companions(self) -> tuple[StateVector | PatchOutput, ...]:
        """The outputs from number 1 on, which share the model's part numbers."""
        return self.base_model.written if self.base_model else ()

    @cached_property
    def digest(self) -> str:
        """SHA-256 (hex) of the stored bytes."""
        return hashlib.sha256(self.to_json()).hexdigest()

    def to_json(self) -> bytes:
        """Serialize the plan as canonical JSON."""
        tables, numbers = span_tables(participant.spans for participant in self.participants)
        distinct = dict.fromkeys(
            participant.dtypes for participant in self.participants if participant.dtypes
        )
        dtypes = {row: number for number, row in enumerate(distinct)}
        model = {
            "key": self.output_key,
            "upload": self.upload,
            "header_length": self.header_length,
            "parts": [list(part) for part in self.parts],
        }
        companions = [
            {"key": output.key, "upload": output.upload, "header_length": output.header_length}
            for output in self.companions
        ]
        sizing = {
            "part_bytes": self.sizing.part_bytes,
            "range_bytes": self.sizing.range_bytes,
            "prefetch": self.sizing.prefetch,
        }
        if self.sizing.is_streamed:
            sizing["is_streamed"] = True
        if self.sizing.has_parts_in_files:
            sizing["has_parts_in_files"] = True
        if self.sizing.omits_unread_files:
            sizing["omits_unread_files"] = True
            sizing["signature_bytes"] = self.sizing.signature_bytes
        if self.sizing.assumes_kernels:
            sizing["assumes_kernels"] = True
        document = {
            "version": PLAN_VERSION,
            "round": self.round,
            "revision": self.revision,
            "spec_digest": self.spec_digest,
            "method": self.method.to_document(),
            "participants": [
                participant.to_json(encoding, dtypes.get(participant.dtypes))
                for participant, encoding in zip(self.participants, numbers, strict=True)
            ],
            "rejected": [list(row) for row in self.rejected],
            "surplus": [list(row) for row in self.surplus],
            "excluded": [list(row) for row in self.excluded],
            "layout": self.layout.to_json(),
            "metadata": dict(self.metadata),
            "outputs": [model, *companions],
            "shards": [list(shard) for shard in self.shards],
            "sizing": sizing,
            "uploads_lost": self.uploads_lost,
        }
        if tables:
            document["encodings"] = tables
        if dtypes:
            document["dtypes"] = list(dtypes)
        return canonical_json(document | self._optional_fields())

    def _optional_fields(self) -> dict[str, Any]:
        """Return only the fields in use, so that a plan stored without them keeps its digest."""
        fields: dict[str, Any] = {}
        if self.ignored:
            fields["ignored"] = dict(self.ignored)
        if self.tensors:
            fields["tensors"] = dict(self.tensors)
        if self.max_weight_share:
            fields["max_weight_share"] = self.max_weight_share
        if self.base_model:
            fields["server"] = self.base_model.to_json()
        if self.max_norm is not None:
            fields["max_norm"] = self.max_norm
        if self.noise_multiplier is not None:
            fields["noise_multiplier"] = self.noise_multiplier
        if self.freezes_integers:
            fields["freezes_integers"] = True
        if self.distances is not None:
            fields["distances"] = list(self.distances)
        if self.split:
            fields["split"] = [list(file) for file in self.split]
        if self.warnings:
            fields["warnings"] = [warning.to_json() for warning in self.warnings]
        if self.buffers is not None:
            fields["buffers"] = list(self.buffers)
        if self.members:
            fields["members"] = list(self.members)
        if self.absent:
            fields["absent"] = list(self.absent)
        if self.prefixes:
            fields["prefixes"] = list(self.prefixes)
        if self.secure:
            fields["secure"] = self.secure.to_json()
        if self.salt:
            fields["salt"] = self.salt
        return fields

    @classmethod
    def from_json(cls, body: bytes) -> Self:
        """Parse a stored plan. Raises ContractError if it is invalid or has another version."""
        try:
            document = json.loads(body)
            if document["version"] != PLAN_VERSION:
                raise ContractError(
                    f"the stored plan has version {document['version']!r:.20}, "
                    f"but this build supports version {PLAN_VERSION}"
                )
            method = _method(document["method"])
            if method.name not in METHODS:
                raise ContractError(
                    f"the stored plan uses the unsupported method {method.name!r:.40}"
                )
            refusal = METHODS[method.name].refusal(method.parameters)
            if refusal is not None:
                raise ContractError(f"the stored plan has invalid parameters: {refusal}")
            output, *companions = document["outputs"]
            base = document.get("server")
            measured = document.get("distances")
            tables = [tuple(Span(*row) for row in rows) for rows in document.get("encodings", ())]
            dtypes = [tuple(row) for row in document.get("dtypes", ())]
            plan = cls(
                round=document["round"],
                revision=document["revision"],
                spec_digest=document["spec_digest"],
                method=method,
                participants=tuple(
                    Participant.from_json(row, tables, dtypes) for row in document["participants"]
                ),
                rejected=tuple(ExcludedUpdate(*row) for row in document["rejected"]),
                surplus=tuple(ExcludedUpdate(*row) for row in document["surplus"]),
                excluded=tuple(ExcludedUpdate(*row) for row in document["excluded"]),
                layout=TensorLayout.from_json(document["layout"]),
                metadata=document["metadata"],
                output_key=output["key"],
                upload=output["upload"],
                header_length=output["header_length"],
                parts=tuple(PlannedPart(*row) for row in output["parts"]),
                shards=tuple((first, last) for first, last in document["shards"]),
                sizing=memory.Sizing(**document["sizing"]),
                uploads_lost=document["uploads_lost"],
                ignored=document.get("ignored", {}),
                tensors=document.get("tensors", {}),
                max_weight_share=document.get("max_weight_share"),
                base_model=BaseModelPlan.from_json(base, companions) if base else None,
                max_norm=document.get("max_norm"),
                noise_multiplier=document.get("noise_multiplier"),
                freezes_integers=document.get("freezes_integers", False),
                distances=tuple(map(float, measured)) if measured is not None else None,
                split=tuple(OutputFile(*file) for file in document.get("split", ())),
                warnings=tuple(map(ModelWarning.from_json, document.get("warnings", ()))),
                buffers=tuple(document["buffers"]) if "buffers" in document else None,
                members=tuple(document.get("members", ())),
                absent=tuple(document.get("absent", ())),
                prefixes=tuple(document.get("prefixes", ())),
                secure=SecurePlan.from_json(document["secure"]) if "secure" in document else None,
                salt=document.get("salt", ""),
            )
            if plan.digest != hashlib.sha256(body).hexdigest():
                raise ContractError("the stored plan has fields that this build does not support")
        except ContractError:
            raise
        except (ValueError, LookupError, TypeError, RecursionError) as error:
            raise ContractError(f"cannot parse the stored plan: {type(error).__name__}") from None
        return plan


def _method(document: Mapping[str, Any]) -> Method:
    function = None
    if "custom" in document:
        function = read_function(Reader(document["custom"], "the stored plan's method.custom"))
    return Method(document["name"], document["parameters"], function)
