"""A site's part in secure aggregation: its identity, its record of rounds, and its messages."""
