"""Framework-independent parts of the Flower and NVFlare integrations: bucket, models and rounds."""

from gradsharding.flower_nvflare.models import fetch, send, whole_weight
from gradsharding.flower_nvflare.place import Place
from gradsharding.flower_nvflare.rounds import COMMAND, Rounds

__all__ = ["COMMAND", "Place", "Rounds", "fetch", "send", "whole_weight"]
