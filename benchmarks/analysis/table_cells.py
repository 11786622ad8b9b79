"""Define the paper's table: its models, and each system's shards and memory."""

from __future__ import annotations

from dataclasses import dataclass, replace
from math import ceil
from typing import NamedTuple

from baselines.ours import GradsSharding
from baselines.systems import Paper, Tree
from harness import layouts
from harness.functions import MIB
from harness.updates import Workload

from gradsharding_reducer.encoding import QUANTIZATIONS, stored_bytes

CLIENTS = 20
MIN_MIB = 128
DEFAULT_MIB = 256
MAX_MIB = 10_240

COPIES = 3
"""A baseline's function holds the response body, the decoded array and the sum."""

RUNTIME_MIB = 96
"""Memory for Python, numpy, boto3 and socket buffers. The paper allows 450 MiB."""

WIDE_FUNCTIONS = 128

CHECK_FUNCTIONS = 2
"""One for each core, because a function takes a whole core while it loads its code."""

CHECK_MIB = 512

LARGER_PAPERS = {"paper-512": 512, "paper-1024": 1024, "paper-1769": 1769}
"""The paper's algorithm with our shard count, in the sizes that ``plan`` considers for ours."""

PAPER_SIZES = ("paper-our-shards", *LARGER_PAPERS)

SYSTEMS = (
    "ours",
    "ours-default",
    "ours-1-shard",
    "ours-int8",
    "ours-int1",
    "ours-int1-wide",
    *PAPER_SIZES,
    "paper-memory",
    "paper",
    "lambda-fl",
    "lifl",
    "ours-wide",
    "paper-wide",
    "ours-half-cpu",
    "paper-half-cpu",
    "ours-check",
    "paper-check",
)
COMMON_SYSTEMS = (
    "ours",
    "ours-default",
    "ours-int8",
    "ours-int1",
    *PAPER_SIZES,
    "paper",
    "lambda-fl",
    "lifl",
)

VARIANTS = {
    "wide": ("ours-wide", "paper-wide"),
    "half-cpu": ("ours-default", "paper-memory", "ours-half-cpu", "paper-half-cpu"),
    "check": ("ours-check", "paper-check"),
}
"""The systems of the smaller tables. Each is a run of its own, so it can use another machine."""


class Model(NamedTuple):
    """A model, and the shards and function memory with which the paper ran it."""

    layout: layouts.Layout
    shards: int
    memory_mib: int
    systems: tuple[str, ...] = COMMON_SYSTEMS


# The paper's functions for the large models need a whole core's memory anyway, so the published
# size would only add cost.
MODELS = {
    "resnet18": Model(
        layouts.resnet18(), 4, 472, (*COMMON_SYSTEMS, "paper-memory", "ours-1-shard")
    ),
    "vgg16": Model(layouts.vgg16(), 4, 835, (*COMMON_SYSTEMS, "paper-memory")),
    "gpt2-large": Model(layouts.gpt2_large(), 4, 2665),
    "5gb": Model(layouts.five_gigabytes(), 8, 2370, (*COMMON_SYSTEMS, "ours-int1-wide")),
}


def model_of(name: str, variant: str | None = None) -> Model:
    """Return a model with the systems of the main table, or of a variant."""
    model = MODELS[name]
    return model._replace(systems=VARIANTS[variant]) if variant else model


def run_name(name: str, variant: str | None = None) -> str:
    """Return the key under which a model's run is stored."""
    return f"{name}-{variant}" if variant else name


@dataclass(frozen=True)
class RepeatedUpdates(Workload):
    """Clients alternate between two updates. A hard link also repeats the weight in the header."""

    @property
    def distinct(self) -> int:
        """Return the number of different updates."""
        return 2

    @property
    def weights(self) -> list[int]:
        """Return each client's number of examples."""
        return [100 + 37 * (client % self.distinct) for client in range(self.clients)]


class Cell(NamedTuple):
    """A system, and the memory that each of its functions gets and pays for."""

    system: GradsSharding | Paper | Tree
    memory_mib: int | None = None
    """None stands for the size that ``gradsharding plan`` recommends."""
    cpu_factor: float = 1.0
    """Multiplies the CPU share that this memory buys."""

    @property
    def encoding(self) -> str | None:
        """Return the quantization of the updates and the patch, or None for a plain round."""
        return self.system.encoding if isinstance(self.system, GradsSharding) else None


def needed_mib(model: Model, shards: int = 1) -> int:
    """Return the memory that a baseline's function needs for one shard, or for the whole model."""
    return max(MIN_MIB, ceil(COPIES * model.layout.size / shards / MIB) + RUNTIME_MIB)


def cells(model: Model, our_shards: int) -> dict[str, Cell]:
    """Return the model's cells by name, without those whose functions would lack memory."""
    # These baselines get at least our default memory, and thus its CPU share.
    resharded_mib = max(DEFAULT_MIB, needed_mib(model, our_shards))
    wide_mib = max(DEFAULT_MIB, needed_mib(model, WIDE_FUNCTIONS))
    check_mib = max(CHECK_MIB, needed_mib(model, CHECK_FUNCTIONS))
    tree_mib = max(DEFAULT_MIB, needed_mib(model))
    ours = GradsSharding(None)
    wide = replace(ours, max_concurrency=WIDE_FUNCTIONS)
    every = {
        "ours": Cell(ours),
        "ours-default": Cell(ours, DEFAULT_MIB),
        "ours-1-shard": Cell(GradsSharding(1), DEFAULT_MIB),
        "ours-int8": Cell(replace(ours, encoding="int8")),
        "ours-int1": Cell(replace(ours, encoding="int1")),
        "ours-int1-wide": Cell(replace(wide, encoding="int1")),
        "paper": Cell(Paper(model.shards), needed_mib(model, model.shards)),
        "paper-memory": Cell(Paper(model.shards), model.memory_mib),
        "paper-our-shards": Cell(Paper(our_shards), resharded_mib),
        "ours-wide": Cell(wide, DEFAULT_MIB),
        "paper-wide": Cell(Paper(WIDE_FUNCTIONS), wide_mib),
        "ours-half-cpu": Cell(ours, DEFAULT_MIB, cpu_factor=0.5),
        "paper-half-cpu": Cell(Paper(model.shards), model.memory_mib, cpu_factor=0.5),
        "ours-check": Cell(GradsSharding(CHECK_FUNCTIONS), CHECK_MIB),
        "paper-check": Cell(Paper(CHECK_FUNCTIONS), check_mib),
    }
    for name, memory_mib in LARGER_PAPERS.items():
        if memory_mib > resharded_mib:
            every[name] = Cell(Paper(our_shards), memory_mib)
    if tree_mib <= MAX_MIB:
        every["lambda-fl"] = Cell(Tree("tree", "published"), tree_mib)
        every["lifl"] = Cell(Tree("lifl", "published"), tree_mib)
    return {name: every[name] for name in model.systems if name in every}


def input_bytes(layout: layouts.Layout, clients: int, encoding: str | None) -> int:
    """Return the bytes that a round must read: the updates, and any base and residual."""
    if encoding is None:
        return clients * layout.size
    whole_models = 2 if QUANTIZATIONS[encoding].keeps_residual else 1
    return clients * stored_bytes(encoding, layout.elements) + whole_models * layout.size


def sequential_bytes(model: Model, cell: Cell, functions: int) -> float:
    """Return the bytes that a round must transfer one after another, however fast its CPUs are."""
    size = model.layout.size
    system = cell.system
    if isinstance(system, GradsSharding):  # Its uploads can overlap its downloads.
        return input_bytes(model.layout, CLIENTS, system.encoding) / functions
    if isinstance(system, Paper):
        return (CLIENTS + 1) * size / functions
    levels = system.levels(RepeatedUpdates(model.layout, CLIENTS), "")
    downloads = [max(len(call.sources) for call in level) for level in levels]
    return (sum(downloads) + len(levels)) * size
