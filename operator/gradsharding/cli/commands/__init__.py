"""The commands, one per module. ``app.py`` registers them; start at ``run.py``.

Those of a coordinator are here, a client's are in ``client/``, and those that set up a store, a
cluster or a function are in ``infrastructure/``. To keep ``--help`` fast, a command imports the tools
and the client library only when it runs.
"""
