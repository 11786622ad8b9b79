"""Estimate the time, requests, traffic and cost of a round. Start at ``cost.py``."""
