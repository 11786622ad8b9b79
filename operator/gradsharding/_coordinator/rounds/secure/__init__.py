"""The coordinator's side of secure aggregation: read the sites' messages and close each phase."""

from gradsharding._coordinator.rounds.secure.board import progress

__all__ = ["progress"]
