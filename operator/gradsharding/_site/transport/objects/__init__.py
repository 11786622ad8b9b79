"""Send and receive objects, and resume after an interruption.

Start at ``sending.py`` and ``receiving.py``. ``options.py`` has what both pass along.
"""
