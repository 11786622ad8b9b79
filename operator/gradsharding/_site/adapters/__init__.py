"""Framework-independent parts of the Flower and NVFlare integrations: bucket, models and rounds."""

from gradsharding._site.adapters.models import fetch, send, whole_weight
from gradsharding._site.adapters.place import Place
from gradsharding._site.adapters.rounds import COMMAND, Rounds

__all__ = ["COMMAND", "Place", "Rounds", "fetch", "send", "whole_weight"]
