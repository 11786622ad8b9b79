"""A GradsSharding trial, with a worker for each site as in NVFlare's simulator."""

from __future__ import annotations

from typing import TYPE_CHECKING

from workload import SITES, Workload

from gradsharding.trials import simulate

if TYPE_CHECKING:
    from workload import Model

    from gradsharding.trials import Site


def train(weights: Model, site: Site) -> tuple[Model, int]:
    """Take part in one round."""
    return Workload().train(site.index, site.round, weights), 1


if __name__ == "__main__":
    rounds = Workload().last_round
    simulate(Workload().initial(), train=train, sites=SITES, rounds=rounds, workers=SITES)
