"""The errors of the Kubernetes API, which both the operator and the Knative platform call."""

import aiohttp
from kubernetes.aio.client import ApiException

API_ERRORS = (ApiException, OSError, TimeoutError, aiohttp.ClientError)
"""The errors of a Kubernetes API request, with or without a response."""
