"""The parts of ``gradsharding join``: its loop, working directory and trainer process.

Start at ``loop.py``.
"""
