"""What the adapters that keep Flower's or NVFlare's server share: models and rounds."""
