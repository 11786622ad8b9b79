"""Define the comparison with the paper's algorithm and the trees: its models and its settings."""

from dataclasses import dataclass
from math import ceil
from typing import NamedTuple

from baselines.systems import Tree
from harness import layouts
from harness.functions import MIB
from harness.updates import Workload

from gradsharding._coordinator.planning.estimates.recommendation import memory_candidates
from gradsharding.api.platforms import LAMBDA
from gradsharding_reducer.encoding import QUANTIZATIONS, stored_bytes

CLIENTS = 20
MIN_MIB = 128
DEFAULT_MIB = 256
MAX_MIB = 10_240
DEFAULT_LIMIT = LAMBDA.capabilities.concurrency_on_s3
"""The default with AWS S3. MinIO stands in for that, so the rounds set it themselves."""

EQUAL_COST = 1.05
"""A baseline's setting counts as equally expensive up to this multiple of our cost."""

HEADLINE_ROUNDS = 3

COPIES = 3
"""A baseline's function holds the response body, the decoded array and the sum."""

RUNTIME_MIB = 96
"""Memory for Python, numpy, boto3 and socket buffers. The paper allows 450 MiB."""

MIN_STEP = 1.1
"""A smaller step in memory buys too little CPU to change which size is recommended."""

OURS = {"ours": None, "ours-int8": "int8", "ours-int1": "int1"}
"""Our systems, each with the encoding of its updates and its patch."""

TREES = {"lambda-fl": Tree("tree", "published"), "lifl": Tree("lifl", "published")}
BASELINES = ("paper", *TREES)
SYSTEMS = (*OURS, *BASELINES)

SAMPLE = "sample"
IN_TURNS = "in-turns"
CONCURRENT = "concurrent"
MODES = (SAMPLE, IN_TURNS, CONCURRENT)
"""Run the largest function of each level, all functions one at a time, or all together."""


class Model(NamedTuple):
    """A model, and the numbers of functions among which the sharded systems divide it."""

    layout: layouts.Layout
    limits: tuple[int, ...]
    paper_limits: tuple[int, ...] = ()
    """Further numbers for the paper's algorithm, whose shards have no minimum size."""

    @property
    def title(self) -> str:
        """Return the name and the size."""
        return f"{self.layout.name}, {self.layout.mebibytes:,} MiB"


MODELS = {
    "resnet18": Model(layouts.resnet18(), (4, 16), (1, 2, 8, 32, 64)),
    "resnet18x5": Model(layouts.repeated(layouts.resnet18(), 5), (4, 16), (1,)),
    "vgg16": Model(layouts.vgg16(), (4, 8, 16, 32, 64, 128), (1, 5)),
    "gpt2-large": Model(layouts.gpt2_large(), (16, 64, 128), (4,)),
    "5gb": Model(layouts.five_gigabytes(), (4, 16, 32, 64, 128), (48,)),
}

NEAR_OUR_COST = {
    "resnet18": ((6, 1024), (7, 384), (7, 544), (7, 640), (8, 160)),
    "vgg16": (
        (18, 640),
        (20, 544),
        (21, 448),
        (21, 544),
        (22, 416),
        (22, 480),
        (23, 416),
        (24, 352),
    ),
    "gpt2-large": ((24, 466), (28, 413), (33, 365), (33, 448), (40, 318)),
    "5gb": ((40, 480), (48, 416), (56, 371), (64, 336)),
}
"""The functions and MiB with which the paper's algorithm comes closest to our default's cost."""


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

    system: str
    limit: int
    """The paper's number of shards, or our ``maxConcurrency``. A tree has one shard."""
    memory_mib: int

    @property
    def encoding(self) -> str | None:
        """Return the quantization of the updates and the patch, or None for a plain round."""
        return OURS.get(self.system)


def needed_mib(layout: layouts.Layout, shards: int = 1) -> int:
    """Return the memory that a baseline's function needs for one shard, or for the whole model."""
    return max(MIN_MIB, ceil(COPIES * layout.size / shards / MIB) + RUNTIME_MIB)


def baseline_sizes(layout: layouts.Layout, shards: int) -> list[int]:
    """Return a baseline's least memory and the larger sizes of ``plan``, if Lambda has enough."""
    least_mib = needed_mib(layout, shards)
    if least_mib > MAX_MIB:
        return []
    larger = [size for size in memory_candidates(least_mib) if size > MIN_STEP * least_mib]
    return [least_mib, *larger]


def input_bytes(layout: layouts.Layout, clients: int, encoding: str | None) -> int:
    """Return the bytes that a round must read: the updates, and any base and residual."""
    if encoding is None:
        return clients * layout.size
    whole_models = 2 if QUANTIZATIONS[encoding].keeps_residual else 1
    return clients * stored_bytes(encoding, layout.elements) + whole_models * layout.size
