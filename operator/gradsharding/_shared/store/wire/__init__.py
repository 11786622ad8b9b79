"""Send one HTTP request to a store, retry it and interpret its response.

Start at ``requests.py``.
"""
