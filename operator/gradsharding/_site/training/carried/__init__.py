"""Access to the state that a site carries between rounds. ``training/reset.py`` has the rules."""
