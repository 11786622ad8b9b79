"""Recompute a committed output in plain NumPy and compare the two bit by bit.

Start at ``verify.py``. The arithmetic, in ``reference.py``, ``quantized.py``, ``signs.py`` and
``unmasking.py``, is independent of the reducer's. ``scope.py`` lists the blocks to check,
``comparison.py`` checks one, and ``workers.py`` runs several at once.
"""
