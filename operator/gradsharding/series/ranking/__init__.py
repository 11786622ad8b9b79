"""The rules that decide which model is the best. No I/O.

``updates`` ranks by the metrics in updates, and ``evaluations`` by the members' scores. Each
remembers only the values that can still matter. ``series/housekeeping`` feeds them from the store.
A change to the rules or to a ``state`` must change ``summary._rules_digest``.
"""
