"""Cut the network to a store, or make it seem full, in proxies that belong to the test."""

from contextlib import contextmanager

from support.e2e.s3_proxy import Hold, Rejection, S3Proxy

DOCUMENT_BYTES = 64 * 1024
"""Room for the documents of a small series, but not for its tensors."""
_STORAGE_FULL = b"<Error><Code>XMinioStorageFull</Code><Message>No space is left.</Message></Error>"


class Outages:
    """Each outage is a context manager. It yields a ``Hold``, which lists the requests that met it.

    A cut is silent: requests get no response, and never reach the store. Unlike dropped packets,
    it lets clients connect.

    Attributes:
        internal: The proxy of the operator and the functions, for ``store.endpoint``.
        public: The proxy of invited sites, for ``store.publicEndpoint``.
    """

    def __init__(self, target, host):
        self.internal = S3Proxy(target, host)
        self.public = S3Proxy(target, host)

    def route(self, series):
        """Edit a series, so that all its requests pass through the proxies."""
        store = series["spec"]["template"]["store"]
        store["endpoint"] = self.internal.endpoint
        store["publicEndpoint"] = self.public.endpoint

    def cut_operator(self):
        return _applied(Hold(lambda request: not request.is_from_reducer), self.internal)

    def cut_functions(self):
        return _applied(Hold(lambda request: request.is_from_reducer), self.internal)

    def cut_sites(self):
        return _applied(Hold(lambda _request: True), self.public)

    def fill_store(self, free_bytes=0):
        """Reject every write of more than ``free_bytes``, with MinIO's status and error code."""

        def needs_space(request):
            return request.size > free_bytes and "delete" not in request.query

        return _applied(Rejection(needs_space, 507, _STORAGE_FULL), self.internal, self.public)

    def close(self):
        self.internal.close()
        self.public.close()


@contextmanager
def _applied(hold, *proxies):
    for proxy in proxies:
        proxy.add(hold)
    try:
        yield hold
    finally:
        hold.drop()
