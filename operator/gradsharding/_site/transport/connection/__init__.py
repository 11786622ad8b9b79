"""Reach a bucket with credentials or with presigned URLs.

Start at ``access.py``, the interface of both, and ``operations.py``, the S3 requests of a client.
"""
