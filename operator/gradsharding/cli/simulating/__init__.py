"""Run a whole federation on this machine for ``gradsharding simulate``. Start at ``trial.py``.

A *trial* is one series with its own store and sites, all in one folder. The runner and the sites are
the real commands, in processes of their own.
"""
