from contextlib import ExitStack

import pytest
from simulation.features import series_spec
from simulation.world import RUNNERS, simulated


@pytest.fixture(params=RUNNERS)
def start(request):
    """Start a series with the sites a and b, once under each kind of runner."""
    with ExitStack() as stack:
        yield lambda **fields: stack.enter_context(simulated(request.param, series_spec(**fields)))
