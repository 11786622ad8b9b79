"""Aggregate checkpoints into local files with a round's validation, planner and folds.

Start at ``job.py``. ``inputs.py`` presents the checkpoints as a round's updates, and ``passes.py``
runs the plan on threads.
"""
