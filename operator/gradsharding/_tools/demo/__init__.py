"""Training, aggregation, verification and plotting for ``gradsharding demo``.

Start at ``federation.py``; ``cli/demo_show.py`` runs the parts in order.
"""
