"""Move tensors between PyTorch models and files. Start at ``save_load.py``."""
