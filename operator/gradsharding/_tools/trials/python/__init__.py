"""The Python interface of trials: ``simulate()``, its arguments and its result."""
