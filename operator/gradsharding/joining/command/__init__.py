"""Train and score with a command: its environment, its files and what it wrote."""
