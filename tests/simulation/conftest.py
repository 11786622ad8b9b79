from contextlib import ExitStack

import pytest
from simulation.features import series_spec, unattended_spec
from simulation.world import RUNNERS, simulated


def pytest_itemcollected(item):
    """Give `make test` only the basic scenarios and a few seeds."""
    is_first_seed = item.originalname == "test_invariants_hold" and item.callspec.params["seed"] < 4
    if item.path.stem != "test_scenarios" and not is_first_seed:
        item.add_marker(pytest.mark.slow)


@pytest.fixture(params=RUNNERS)
def start(request):
    """Start a series with the sites a and b, once under each kind of runner."""
    with ExitStack() as stack:
        yield lambda **fields: stack.enter_context(simulated(request.param, series_spec(**fields)))


@pytest.fixture(params=RUNNERS)
def start_real(request):
    """Like ``start``, but with the product's loops, and a series as ``init`` writes it."""

    def start(**fields):
        spec = unattended_spec(**fields)
        return stack.enter_context(simulated(request.param, spec, has_real_loops=True))

    with ExitStack() as stack:
        yield start
