"""One NVFlare site, written with its client API."""

import nvflare.client as flare
from workload import Workload

flare.init()
workload, site = Workload(), int(flare.get_site_name().removeprefix("site-")) - 1
while flare.is_running():
    model = flare.receive()
    update = workload.train(site, model.current_round + 1, model.params)
    flare.send(flare.FLModel(params=update, meta={"NUM_STEPS_CURRENT_ROUND": 1}))
