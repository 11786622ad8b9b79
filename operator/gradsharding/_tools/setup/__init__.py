"""Create a series, check its store, and admit its sites."""
