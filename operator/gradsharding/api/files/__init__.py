"""Read the resource files that users write. Start at ``resource_file.py``."""
