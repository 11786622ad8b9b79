"""Take a series back to an earlier model.

Start with ``review``, which works out what ``spec.discardedRounds`` means. ``discards`` stores the
result for a session.
"""
