"""The example Flower app, on Flower's deployment runtime and on ours."""
