"""Keep the ranking of a series current, prune its old rounds, and warn about unused members.

Start with ``maintenance``, which does a bounded piece of this work in each step. ``pruning`` decides
what has expired, ``prune_queue`` orders those rounds, and ``retention`` deletes the files of one.
``last_best`` protects the best model from edits, and ``pending_writes`` lets both work in a full
store. ``absence`` warns about members.
"""
