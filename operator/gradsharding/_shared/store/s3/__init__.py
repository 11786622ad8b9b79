"""The S3 operations, and the signing of their requests. Start at ``s3_bucket.py``."""
