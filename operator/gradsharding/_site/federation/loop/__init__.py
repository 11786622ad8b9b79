"""The steps of a site's loop, to which ``Federation`` delegates.

``polling`` and ``current_round`` hold the state that ``next_round``, ``downloads``, ``scores`` and
``uploads`` share. None keeps a reference to the ``Federation``: with a cycle, its threads would run
on after the last user has dropped it.
"""
