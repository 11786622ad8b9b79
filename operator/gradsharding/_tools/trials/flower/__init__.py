"""Run a Flower app as a trial, and pass its rounds to the app's strategy and ``evaluate_fn``."""
