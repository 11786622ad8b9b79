"""A mark adds to the statistics that are known by name."""

from gradsharding._tools.setup.marked_buffers import with_marked_buffers
from gradsharding.api.series_template import SeriesTemplate
from gradsharding.formats import TensorEntry


def test_usual_statistics_stay_beside_the_marked_ones():
    names = ("bn.running_var", "fc.weight", "norm._var")
    tensors = [TensorEntry(name, "F32", (4,), 0, 16) for name in names]
    settings = SeriesTemplate(
        bucket="federation", prefix="s/", rounds=3, deadline_seconds=60, method="FedAdam"
    )
    marked, _ = with_marked_buffers(settings, tensors, '["*._var","*.running_var"]')
    assert marked.buffers == ("*._var", "*.running_var")
