"""Measure the paper's main table: four models with 20 clients, under emulated Lambda limits."""
