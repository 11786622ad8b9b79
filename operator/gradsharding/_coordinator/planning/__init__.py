"""Plan a round: tensor layout, memory, parts, shards and cost estimates. Nothing here does I/O.

Start at ``planner.py``, which creates the ``Plan`` of ``plan.py``.
"""
