"""An ordinary Flower app, which imports nothing of GradsSharding."""
