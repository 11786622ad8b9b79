"""Invoke, package, deploy and price reducers on AWS Lambda. Start at ``platform.py``."""
