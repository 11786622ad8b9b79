"""Find the best model of a series.

Start with ``ranker``. Its ``replay`` reads the history into ``best``, which chooses between two
sets of rules: ``updates`` ranks by the metrics in updates, and ``evaluations`` by the members'
scores. The rules do no I/O, and remember only the values that can still matter.
A change to the rules or to a ``state`` must change ``summary._rules_digest``.
"""
