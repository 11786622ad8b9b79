"""Run one series, with a process for the runner and for each site. Importing this needs PyTorch."""

from __future__ import annotations

import asyncio
import atexit
import gc
import logging
import os
import pkgutil
import tempfile
from contextlib import nullcontext
from functools import partial
from importlib import import_module
from logging.handlers import BufferingHandler
from pathlib import Path
from typing import TYPE_CHECKING, Any

import fashion_data
import mlp
import safetensors.torch
import torch
from harness.backend import BUCKET
from suites.options.cells import METHODS, SITES, SPLITS
from suites.options.forking import results_of
from suites.options.pacing import MERGE_STEP, RUNNER, PacedSite, Positions
from suites.options.resource import model_key, series_of

from gradsharding._shared.secure.model_digest import model_digest
from gradsharding._tools.running.series import SeriesCallbacks, execute_series
from gradsharding._tools.session.progress import ProgressReporter
from gradsharding._tools.session.runtime import Runtime
from gradsharding.api.series import parse_series
from gradsharding.sdk import invite, report_series

if TYPE_CHECKING:
    import numpy as np
    from suites.options.cells import Run

    from gradsharding._shared.store.embedded import EmbeddedStore

SITE_SETTINGS = {
    "hidden": mlp.HIDDEN,
    "steps": mlp.STEPS,
    "batch": mlp.BATCH,
    "learning_rates": mlp.LEARNING_RATES,
    "merge_step": MERGE_STEP,
}


class Workload:
    """The resources that all runs share. Create this before forking them."""

    def __init__(self, data: Path | None) -> None:
        torch.set_num_threads(1)  # The sums must not depend on the number of cores.
        torch.backends.mkldnn.enabled = False  # It slows small BF16 products down.
        folder = data or fashion_data.DEBIAN_FOLDER
        self._images, self._labels = fashion_data.load("train", folder)
        self._test = fashion_data.load("test", folder)
        model = mlp.new_model(0)
        self._test_inputs = mlp.inputs_for(model, self._test[0])
        mlp.new_optimizer(model, "SGD").step()  # The first one imports for seconds.
        _preload()

    def measure(self, run: Run, store: EmbeddedStore) -> dict[str, Any]:
        """Return the test accuracy after each round, and the traces that the options have left.

        Call it in a process of its own, with the store's credentials in the environment.
        """
        model = mlp.new_model(run.seed)
        bucket = store.bucket(BUCKET)
        bucket.put(model_key(run, 0), safetensors.torch.save(model.state_dict()))
        with tempfile.TemporaryDirectory(prefix="gradsharding-") as folder:
            evidence = self._train(run, Path(folder))
        curve = []
        for number in range(1, run.rounds + 1):
            model.load_state_dict(safetensors.torch.load(bucket.get(model_key(run, number))))
            curve.append(mlp.accuracy(model, self._test_inputs, self._test[1]))
        return {"accuracy": curve, **evidence, "cpu_seconds": round(sum(os.times()[:4]), 1)}

    def _train(self, run: Run, folder: Path) -> dict[str, Any]:
        os.environ["XDG_STATE_HOME"] = str(folder)  # for the sites' pins of the roster
        shares = fashion_data.dirichlet_split(self._labels, len(SITES), SPLITS[run.split], run.seed)
        tensors = mlp.new_model(run.seed).state_dict()
        digest = model_digest({}, [(name, "F32", value.shape) for name, value in tensors.items()])
        resource = series_of(run, [len(share) for share in shares], folder, digest)
        roster = parse_series(resource).roster
        positions = Positions()
        calls = {RUNNER: partial(_coordinate, run, resource, folder, positions)}
        for name, share in zip(SITES, shares, strict=True):
            access = {"urls": folder / f"{name}.json", "state_dir": folder / name}
            if roster is not None:
                access |= {"identity": folder / f"{name}.key", "roster": roster.fingerprint}
            calls[name] = partial(self._take_part, run, name, share, positions, access)
        results = dict(results_of(calls.items(), len(calls)))
        sites = [results[name] for name in SITES]
        return results[RUNNER] | {
            "merges": sum(site["merges"] for site in sites),
            "bf16_sites": sum(site["is_bf16"] for site in sites),
            "site_warnings": sorted({text for site in sites for text in site["warnings"]}),
        }

    def _take_part(
        self, run: Run, name: str, share: np.ndarray, positions: Positions, access: dict[str, Any]
    ) -> dict[str, Any]:
        warnings = BufferingHandler(capacity=10_000)
        logging.getLogger("gradsharding").addHandler(warnings)
        model = mlp.new_model(run.seed)
        if run.variant == "BF16":
            model.bfloat16()
        optimizer = mlp.new_optimizer(model, METHODS[run.method]["optimizer"])
        own = self._images[share], self._labels[share]
        positions.wait_for(RUNNER, 1)  # It writes the invitations first.
        with PacedSite(model, run, name, positions, optimizer=optimizer, **access) as site:
            mlp.take_part(site, model, optimizer, own, self._test, (run.seed, SITES.index(name)))
        return {
            "merges": site.merges,
            "is_bf16": next(model.parameters()).dtype == torch.bfloat16,
            "warnings": [record.getMessage() for record in warnings.buffer],
        }


_PRELOADED = (
    "_site.transport",
    "_site.federation",
    "_site.in_process",
    "_site.model_files",
    "formats",
    "_coordinator.platforms.local",
    "_shared.store.checks",
)


def _preload() -> None:
    """Import the modules that each process would otherwise import on first use."""
    for name in _PRELOADED:
        package = import_module(f"gradsharding.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            import_module(module.name)
    # Otherwise a collection would copy all modules into each process.
    gc.freeze()
    atexit.register(gc.unfreeze)


def _coordinate(
    run: Run, resource: dict[str, Any], folder: Path, positions: Positions
) -> dict[str, Any]:
    """Invite the sites, run the series, and return what the store has recorded about it."""

    def await_sites(number: int) -> nullcontext[ProgressReporter]:
        """Hold the runner between opening a round and looking for its updates."""
        positions.reach(RUNNER, number)
        if run.variant != "masks":  # Its sites need the runner to exchange their keys.
            for name in SITES:
                positions.wait_for(name, number)
        return nullcontext(ProgressReporter(lambda _progress: None, number))

    for name in SITES:
        invite(resource, name, output=folder / f"{name}.json")
    callbacks = SeriesCallbacks(await_sites, lambda _message: None, lambda _result: None)
    result = execute_series(parse_series(resource), Runtime(), "local", callbacks, asyncio.run)
    if not result.succeeded:
        raise SystemExit(f"{run.name}: {result.message}")
    rounds = report_series(resource).rounds
    positions.reach(RUNNER, len(rounds) + 1)
    traffic = rounds[-1].bytes_per_client
    late = [update for summary in rounds for update in summary.late_updates.values()]
    return {
        "updates": sum(summary.used for summary in rounds),
        "stale_updates": sum(update.staleness == 1 for update in late),
        "masked_rounds": sum(summary.secure is not None for summary in rounds),
        "upload_bytes": traffic.upload,
        "download_bytes": traffic.download,
        "model_bytes": traffic.model,
    }
