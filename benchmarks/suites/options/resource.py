"""Write the AggregationSeries of a run."""

from __future__ import annotations

import os
from typing import TYPE_CHECKING, Any

from harness.backend import BUCKET
from suites.options.cells import METHODS, SITES

from gradsharding._site.federation.secure.identity_file import create_identity

if TYPE_CHECKING:
    from collections.abc import Sequence
    from pathlib import Path

    from suites.options.cells import Run


def model_key(run: Run, number: int | str) -> str:
    """Return the key of a round's output. Round 0 has the initial model."""
    return f"{run.name}/{number}/model.safetensors"


def series_of(run: Run, examples: Sequence[int], folder: Path, digest: str) -> dict[str, Any]:
    """Return the resource. With masks, pin the model's ``digest``, and create each site's key in ``folder``."""
    updates = {
        "bucket": BUCKET,
        "prefix": f"{run.name}/{{round}}/updates/",
        "minCount": len(SITES),
        "deadlineSeconds": 3600,
    }
    output = {"bucket": BUCKET, "key": model_key(run, "{round}")}
    aggregation = METHODS[run.method]["aggregation"]
    spec: dict[str, Any] = {
        "rounds": run.rounds,
        "members": [{"name": name} for name in SITES],
        "initialModel": {"key": model_key(run, 0)},
        "pointer": {"bucket": BUCKET, "key": f"{run.name}/latest.json"},
        "template": {"updates": updates, "aggregation": aggregation, "output": output},
    }
    match run.variant:
        case "Int8" | "Int4":
            spec["compression"] = run.variant
        case "masks":
            spec["secureAggregation"] = {"id": os.urandom(16).hex(), "modelDigest": digest}
            for member, weight in zip(spec["members"], examples, strict=True):
                member["publicKey"] = create_identity(folder / f"{member['name']}.key").public_key
                member["weight"] = weight
        case "late":
            spec["lateUpdates"] = {"maxStaleness": 2}
    if run.has_slow_sites:
        # Only a deadline closes a round that lacks a site. The runner does not look for updates
        # before the other four have delivered, so they cannot miss it.
        updates |= {"minCount": len(SITES) - 1, "deadlineSeconds": 1}
    if run.method != "FedAvg" or "compression" in spec:
        output["statePrefix"] = f"{run.name}/{{round}}/state/"
    return {
        "apiVersion": "gradsharding.dev/v1alpha1",
        "kind": "AggregationSeries",
        "metadata": {"name": run.name.lower()},
        "spec": spec,
    }
