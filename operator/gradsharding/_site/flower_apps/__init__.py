"""Run an unchanged Flower app without Flower's server, for the ``--flower`` options.

The coordinator starts at ``server.py``, which runs the ServerApp until its strategy starts, and
``translation.py`` turns that strategy into a series. A site starts at ``site.py``. The two share only
``instructions.py``, which travels with the model. Only ``internals.py`` imports Flower.

In a trial, ``replies.py`` also carries the sites' replies to the strategy, which ``aggregation.py`` calls.
"""
