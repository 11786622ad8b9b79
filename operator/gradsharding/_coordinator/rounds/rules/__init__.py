"""The rules that take a planned round to its outcome.

Start at ``revise.py``, then ``complete.py``.
"""
