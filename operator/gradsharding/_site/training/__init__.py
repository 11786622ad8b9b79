"""Take part in a series from a PyTorch process.

Start reading at ``site``. It runs on every rank, and keeps the ranks in step through ``ranks``.
Only rank 0 talks to the store: ``exchange`` runs the steps of a ``Participant`` in a thread, and
``weights`` moves values between their files and the model. The package ``trainer`` lets
Hugging Face's Trainer drive a site.
"""
