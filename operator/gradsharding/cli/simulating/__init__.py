"""Present the trials of ``gradsharding.trials`` on the command line."""
