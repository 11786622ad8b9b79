"""Alias of ``gradsharding.flower_nvflare``."""

from gradsharding.flower_nvflare import COMMAND, Place, Rounds, fetch, send, whole_weight

__all__ = ["COMMAND", "Place", "Rounds", "fetch", "send", "whole_weight"]
