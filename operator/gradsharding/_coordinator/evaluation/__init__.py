"""Collect the members' evaluations of each model of a series.

``keeper`` opens and freezes one record per model, and ``frozen`` reads the frozen ones in order.
``documents/evaluation.py`` has the formats.
"""
