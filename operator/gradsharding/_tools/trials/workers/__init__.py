"""Serve all sites of a trial from a few lasting processes.

``dispatch`` turns each pointer into tasks for the ``pool``, whose processes run ``main``. There,
``site_round`` carries out a task through the same client as a real site. ``in_caller`` replaces
the pool for ``workers=0``.

``packing`` sends the user's functions to the pool. With them go the state of ``own_modules`` and the
``process_settings``. ``merging`` decides which of its own values a worker keeps.
``child_processes`` passes the functions on to a data loader's processes.
"""
