"""The whole round, from one global model to the next."""
