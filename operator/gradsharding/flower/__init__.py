"""Flower integration: messages carry object keys, and GradsSharding aggregates the stored arrays.

    place = Place("http://127.0.0.1:9000", "federation")

    app = ClientApp(mods=[StoreMod(place)])           # the only change to the client app

    strategy = StoreStrategy(place, "flower")         # the server app
    strategy.start(grid, arrays, num_rounds=3)

Flower is not a dependency of GradsSharding: install it in the app's environment.
"""

from gradsharding.flower.mod import StoreMod
from gradsharding.flower.strategy import StoreStrategy
from gradsharding.flower_nvflare.place import Place

__all__ = ["Place", "StoreMod", "StoreStrategy"]
