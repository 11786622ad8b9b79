"""Publish the pointer of a series.

Start with ``desired``, the only place that builds a pointer. ``contents`` reads its inputs from the
store, and ``writer`` applies the result with one conditional write.
"""
