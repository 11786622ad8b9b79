"""A trial's store: a folder that each of its processes reads and writes itself, without a server.

Start at ``s3.py``, which responds to S3 requests. ``storage.py`` describes the files.
"""
