"""Run a round or a series in this process."""
