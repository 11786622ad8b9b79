"""The stored form of a plan. A field that a round does not use is omitted, so digests are stable."""

from __future__ import annotations

import hashlib
import json
from typing import TYPE_CHECKING

from gradsharding.errors import ModelWarning
from gradsharding.planning import memory
from gradsharding.planning.encodings import span_tables
from gradsharding.planning.layout import TensorLayout
from gradsharding.planning.participant import ExcludedUpdate, Participant
from gradsharding.planning.parts import PlannedPart
from gradsharding.planning.server import ServerPlan
from gradsharding.planning.split import OutputFile
from gradsharding_reducer.methods import METHODS
from gradsharding_reducer.task import ContractError, Method, Span, canonical_json

if TYPE_CHECKING:
    from gradsharding.planning.plan import Plan

PLAN_VERSION = 1


def serialize(plan: Plan) -> bytes:
    """Serialize a plan as canonical JSON."""
    tables, numbers = span_tables(p.spans for p in plan.participants)
    distinct = dict.fromkeys(p.dtypes for p in plan.participants if p.dtypes)
    dtypes = {row: number for number, row in enumerate(distinct)}
    return canonical_json(
        {
            "version": PLAN_VERSION,
            "round": plan.round,
            "revision": plan.revision,
            "spec_digest": plan.spec_digest,
            "method": {"name": plan.method.name, "parameters": dict(plan.method.parameters)},
            "participants": [
                p.to_json(n, dtypes.get(p.dtypes))
                for p, n in zip(plan.participants, numbers, strict=True)
            ],
            **({"encodings": tables} if tables else {}),
            **({"dtypes": list(dtypes)} if dtypes else {}),
            "rejected": [list(row) for row in plan.rejected],
            "surplus": [list(row) for row in plan.surplus],
            "excluded": [list(row) for row in plan.excluded],
            "layout": plan.layout.to_json(),
            "metadata": dict(plan.metadata),
            "outputs": [
                {
                    "key": plan.output_key,
                    "upload": plan.upload,
                    "header_length": plan.header_length,
                    "parts": [list(part) for part in plan.parts],
                },
                *(
                    {"key": v.key, "upload": v.upload, "header_length": v.header_length}
                    for v in plan.companions
                ),
            ],
            "shards": [list(shard) for shard in plan.shards],
            "sizing": {
                "part_bytes": plan.sizing.part_bytes,
                "range_bytes": plan.sizing.range_bytes,
                "prefetch": plan.sizing.prefetch,
                **({"is_streamed": True} if plan.sizing.is_streamed else {}),
            },
            "uploads_lost": plan.uploads_lost,
            **({"ignored": dict(plan.ignored)} if plan.ignored else {}),
            **({"tensors": dict(plan.tensors)} if plan.tensors else {}),
            **({"max_weight_share": share} if (share := plan.max_weight_share) else {}),
            **({"server": plan.server.to_json()} if plan.server else {}),
            **({} if plan.max_norm is None else {"max_norm": plan.max_norm}),
            **({} if (z := plan.noise_multiplier) is None else {"noise_multiplier": z}),
            **({} if plan.distances is None else {"distances": list(plan.distances)}),
            **({"split": [list(file) for file in plan.split]} if plan.split else {}),
            **({"warnings": [w.to_json() for w in plan.warnings]} if plan.warnings else {}),
            **({} if plan.buffers is None else {"buffers": list(plan.buffers)}),
        }
    )


def parse(plan_type: type[Plan], body: bytes) -> Plan:
    """Parse a stored plan. Raises ContractError if it is invalid or has another version."""
    try:
        document = json.loads(body)
        if document["version"] != PLAN_VERSION:
            raise ContractError(
                f"the stored plan has version {document['version']!r:.20}, "
                f"but this build supports version {PLAN_VERSION}"
            )
        method = Method(document["method"]["name"], document["method"]["parameters"])
        if method.name not in METHODS:
            raise ContractError(f"the stored plan uses the unsupported method {method.name!r:.40}")
        refusal = METHODS[method.name].refusal(method.parameters)
        if refusal is not None:
            raise ContractError(f"the stored plan has invalid parameters: {refusal}")
        output, *companions = document["outputs"]
        server, measured = document.get("server"), document.get("distances")
        tables = [tuple(Span(*row) for row in rows) for rows in document.get("encodings", ())]
        dtypes = [tuple(row) for row in document.get("dtypes", ())]
        plan = plan_type(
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
            server=ServerPlan.from_json(server, companions) if server else None,
            max_norm=document.get("max_norm"),
            noise_multiplier=document.get("noise_multiplier"),
            distances=tuple(map(float, measured)) if measured is not None else None,
            split=tuple(OutputFile(*file) for file in document.get("split", ())),
            warnings=tuple(map(ModelWarning.from_json, document.get("warnings", ()))),
            buffers=tuple(document["buffers"]) if "buffers" in document else None,
        )
        if plan.digest != hashlib.sha256(body).hexdigest():
            raise ContractError("the stored plan has fields that this build does not support")
    except ContractError:
        raise
    except (ValueError, LookupError, TypeError, RecursionError) as error:
        raise ContractError(f"cannot parse the stored plan: {type(error).__name__}") from None
    return plan
