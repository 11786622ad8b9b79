"""Run a site: fetch each model, train it with a command or a function, and upload the update.

Start at ``site_round.py``. ``loop.py`` repeats that round for ``gradsharding join``, and
``calls.py`` runs it once for a trial's worker. Nothing here prints: see ``events.py``.
"""
