"""Take part in a series. Start at ``federation.py``, which combines an access and a transfer."""
