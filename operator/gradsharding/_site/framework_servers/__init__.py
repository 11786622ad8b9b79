"""Models and rounds for the adapters that keep Flower's or NVFlare's server."""
