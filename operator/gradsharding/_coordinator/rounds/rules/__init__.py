"""The rules that take a round to its outcome.

Start at ``collecting.py``, then ``revise.py`` and ``complete.py``.
"""
