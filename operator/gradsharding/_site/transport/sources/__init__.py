"""Read an update from tensors, a checkpoint or a model folder. Start at ``content.py``."""
