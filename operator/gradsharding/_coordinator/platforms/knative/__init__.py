"""Run reducers on Knative, with one Service per kind of function. Start at ``platform.py``."""
