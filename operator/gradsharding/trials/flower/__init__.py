"""Run a Flower app as a trial, and score its models with the app's ``evaluate_fn``."""
