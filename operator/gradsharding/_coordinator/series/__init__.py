"""The state machine of a series, and the pointer that its clients follow.

Start with ``stepping/step``, which is all that a runner calls to advance a series. ``actions``
decides what happens next, and ``session`` has the store operations.
"""
