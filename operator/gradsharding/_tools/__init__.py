"""The implementation of the commands and ``gradsharding.sdk``. The operator does not import it."""
