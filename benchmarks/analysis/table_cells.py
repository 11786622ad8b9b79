"""Define the comparison with the paper's algorithm and the trees: its models and its settings."""

from dataclasses import dataclass
from math import ceil
from typing import NamedTuple

from baselines.models.table import GRADSSHARDING, LAMBDA_FL, LIFL, MEASURED
from baselines.systems import Tree
from harness import layouts
from harness.functions import MIB
from harness.updates import Workload

from gradsharding._coordinator.platforms.aws_lambda.deployment import MEMORY_MB
from gradsharding.api.platforms import LAMBDA
from gradsharding_reducer.encoding import QUANTIZATIONS, stored_bytes

CLIENTS = 20
MIN_MIB = 128
DEFAULT_MIB = MEMORY_MB
COMPARED_MIB = (256, 384, 512)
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

FROM_LAST_UPDATE = "from-last-update"
"""The mode of a sample of ours whose time begins when the last update reaches a waiting round."""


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


DEFAULT = Cell("ours", DEFAULT_LIMIT, DEFAULT_MIB)


class Model(NamedTuple):
    """A model, and the settings that are published for it besides our own sizes."""

    layout: layouts.Layout
    near_our_cost: tuple[tuple[int, int], ...]
    """The functions and MiB with which the paper's algorithm comes closest to our default's cost."""
    others: tuple[Cell, ...]
    """Settings that are cheaper or faster, and each run once."""
    in_turns: tuple[Cell, ...] = ()
    """Settings that also run every function, which checks the sampling."""

    @property
    def title(self) -> str:
        """Return the name and the size."""
        return f"{self.layout.name}, {self.layout.mebibytes:,} MiB"

    @property
    def on_aws(self) -> dict[Cell, float]:
        """Return the settings that the paper has timed on AWS, with their seconds."""
        return {
            Cell(_SYSTEM_OF[row.system], row.shards, row.memory_mb): row.wall_seconds
            for row in MEASURED
            if row.model == self.layout.name and row.model in _CHECKED_ON_AWS
        }


_SYSTEM_OF = {GRADSSHARDING: "paper", LAMBDA_FL: "lambda-fl", LIFL: "lifl"}
_CHECKED_ON_AWS = ("ResNet-18", "VGG-16")
_OUR_EXTREMES = (Cell("ours", 16, 256), Cell("ours", DEFAULT_LIMIT, 1769))

MODELS = {
    "resnet18": Model(
        layouts.resnet18(),
        near_our_cost=((6, 448), (6, 640), (7, 256), (7, 384)),
        others=(
            *_OUR_EXTREMES,
            Cell("paper", 1, 224),
            Cell("paper", 64, 1769),
            Cell("lambda-fl", 1, 224),
            Cell("lifl", 1, 256),
        ),
        in_turns=(Cell("ours", 16, 256), Cell("paper", 4, 472)),
    ),
    "vgg16": Model(
        layouts.vgg16(),
        near_our_cost=((20, 480), (22, 384), (22, 480), (23, 416), (24, 352)),
        others=(
            *_OUR_EXTREMES,
            Cell("ours-int8", 16, 1024),
            Cell("ours-int1", 16, 1024),
            Cell("paper", 1, 1633),
            Cell("paper", 5, 404),
            Cell("paper", 128, 1769),
            Cell("lambda-fl", 1, 1633),
        ),
    ),
    "gpt2-large": Model(
        layouts.gpt2_large(),
        near_our_cost=((28, 413), (33, 365), (33, 448), (40, 318)),
        others=(*_OUR_EXTREMES, Cell("paper", 128, 1769)),
    ),
    "5gb": Model(
        layouts.five_gigabytes(),
        near_our_cost=((48, 416), (56, 371), (56, 448), (64, 336)),
        others=(*_OUR_EXTREMES, Cell("paper", 128, 1769)),
    ),
}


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


def needed_mib(layout: layouts.Layout, shards: int = 1) -> int:
    """Return the memory that a baseline's function needs for one shard, or for the whole model."""
    return max(MIN_MIB, ceil(COPIES * layout.size / shards / MIB) + RUNTIME_MIB)


def input_bytes(layout: layouts.Layout, clients: int, encoding: str | None) -> int:
    """Return the bytes that a round must read: the updates, and any base and residual."""
    if encoding is None:
        return clients * layout.size
    whole_models = 2 if QUANTIZATIONS[encoding].keeps_residual else 1
    return clients * stored_bytes(encoding, layout.elements) + whole_models * layout.size
