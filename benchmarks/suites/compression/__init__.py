"""The bytes and the loss of a series with and without compression."""
