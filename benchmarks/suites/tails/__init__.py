"""Put bad connections between the product and its store."""
