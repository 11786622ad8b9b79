"""The rows and columns of the table. ``examples/fashion_mnist/mlp.py`` has the sites' settings."""

from typing import Any, NamedTuple

SITES = tuple(f"site-{index}" for index in range(5))
ROUNDS = 12
SEEDS = 3
SPLITS = {"mild": 1.0, "severe": 0.1}
"""The parameter of each split's Dirichlet distribution."""
VARIANTS = ("plain", "late", "overlap", "BF16", "Int8", "Int4", "masks")
METHODS: dict[str, dict[str, Any]] = {
    "FedAvg": {"optimizer": "SGD", "aggregation": {"method": "FedAvg"}},
    "FedAdam": {
        "optimizer": "SGD",
        "aggregation": {"method": "FedAdam", "serverLearningRate": 0.01},
    },
    "DiLoCo": {
        "optimizer": "AdamW",
        "aggregation": {
            "method": "FedAvgM",
            "serverLearningRate": 0.7,
            "serverMomentum": 0.9,
            "nesterov": True,
        },
    },
}
CELLS = tuple(
    f"{split}-{method}-{variant}" for variant in VARIANTS for split in SPLITS for method in METHODS
)
# These controls tell the two effects of lateness apart: sites miss the same rounds, but are never stale.
CELLS += tuple(f"severe-{method}-absent" for method in METHODS)


class Run(NamedTuple):
    """One series: a cell of the table with one seed."""

    split: str
    method: str
    variant: str
    seed: int
    rounds: int

    @property
    def name(self) -> str:
        """The run's key in the results, and its prefix in the store."""
        return f"{self.split}-{self.method}-{self.variant}-{self.seed}"

    @property
    def has_slow_sites(self) -> bool:
        """Whether each round lacks one site."""
        return self.variant in ("late", "absent")

    def missing_site(self, number: int) -> str | None:
        """Return the site that misses a round. The last two take turns."""
        if not self.has_slow_sites:
            return None
        return SITES[-1] if number % 2 else SITES[-2]
