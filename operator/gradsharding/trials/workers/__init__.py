"""Serve all sites of a trial from a few lasting processes.

``dispatch`` turns each pointer into tasks for the ``pool``, whose processes run ``main``. There,
``site_round`` carries out a task through the same client as a real site.
"""
