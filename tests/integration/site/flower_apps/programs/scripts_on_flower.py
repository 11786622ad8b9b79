"""Run the project of ``examples/flower_scripts`` in Flower's own loop, with none of our code.

The project is the current folder. With the argument ``simulation``, each call gets a new client.
"""

import sys
from functools import cache, partial

from flwr.server import Server, SimpleClientManager

sys.path.insert(0, ".")
from server import CONFIG, create_strategy, save
from simulation import client_fn


class LocalProxy:
    def __init__(self, cid, find_client):
        self.cid = cid
        self._client = partial(find_client, cid)

    def get_parameters(self, ins, **_options):
        return self._client().get_parameters(ins)

    def fit(self, ins, **_options):
        return self._client().fit(ins)

    def evaluate(self, ins, **_options):
        return self._client().evaluate(ins)


find_client = client_fn if "simulation" in sys.argv else cache(client_fn)
manager = SimpleClientManager()
for cid in "012":
    manager.register(LocalProxy(cid, find_client))
server = Server(client_manager=manager, strategy=create_strategy())
history, _ = server.fit(CONFIG.num_rounds, timeout=None)
save(history)
