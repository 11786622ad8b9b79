"""Client API for uploading updates and downloading models.

Install it with ``pip install .`` in the checkout. It does not use Kubernetes, Kopf or
minio-py. Importing it loads only the standard library; urllib3 and numpy are imported on first use.

    from gradsharding.client import Store, download, load, upload

    store = Store.from_environment("https://minio.example:9000", "federation")
    download(store, "digits/6/model.safetensors", "model.safetensors")
    upload(tensors, store, "digits/7/updates/client-17.safetensors", num_examples=812)
"""

from gradsharding._shared.documents.invitation import Invitation
from gradsharding._shared.documents.urls import UrlSet
from gradsharding._shared.store.wire.retry import RetryPolicy
from gradsharding._site.asynchronous import AsyncFederation, async_download, async_upload
from gradsharding._site.federation.assignment import Assignment
from gradsharding._site.federation.errors import RosterChanged, TooLate
from gradsharding._site.federation.federation import Federation
from gradsharding._site.model_files.mapped import load
from gradsharding._site.transport.connection.store import Store
from gradsharding._site.transport.connection.url_access import UrlAccess
from gradsharding._site.transport.download import Downloaded, download
from gradsharding._site.transport.upload import Uploaded, upload
from gradsharding.errors import MemberRemoved

__all__ = [
    "Assignment",
    "AsyncFederation",
    "Downloaded",
    "Federation",
    "Invitation",
    "MemberRemoved",
    "RetryPolicy",
    "RosterChanged",
    "Store",
    "TooLate",
    "Uploaded",
    "UrlAccess",
    "UrlSet",
    "async_download",
    "async_upload",
    "download",
    "load",
    "upload",
]
