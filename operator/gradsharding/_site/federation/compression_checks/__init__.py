"""Warn when compression seems to damage a model. Importing the modules loads numpy.

Start at ``checks.py``. Each symptom has a module, and reads only the sample of ``sample.py``.
"""
