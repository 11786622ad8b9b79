"""NVFlare integration: messages carry object keys, and GradsSharding aggregates the stored arrays.

    place = Place("http://127.0.0.1:9000", "federation")

    job.to_server(StoreFedAvg(place=place, folder="nvflare", num_clients=2, num_rounds=3))
    job.to_clients(StoreFilter(place))               # training scripts need no changes

To run a training script with no server or job, ``import gradsharding.nvflare.client as flare``.

NVFlare is not a dependency of GradsSharding: install it at each site.
"""

from gradsharding.flower_nvflare.place import Place
from gradsharding.nvflare.client import StoreFilter
from gradsharding.nvflare.server import StoreFedAvg

__all__ = ["Place", "StoreFedAvg", "StoreFilter"]
