"""Train and score with a command: its processes, its environment, its files and what it wrote."""
