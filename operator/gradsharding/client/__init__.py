"""Client API for uploading updates and downloading models.

Install it with ``pip install .`` in the checkout. It does not use Kubernetes, Kopf or
minio-py. Importing it loads only the standard library; urllib3 and numpy are imported on first use.

    from gradsharding.client import Store, download, load, upload

    store = Store.from_environment("https://minio.example:9000", "federation")
    download(store, "digits/6/model.safetensors", "model.safetensors")
    upload(tensors, store, "digits/7/updates/client-17.safetensors", num_examples=812)
"""

from gradsharding.client.asynchronous import AsyncFederation, async_download, async_upload
from gradsharding.client.connection.store import Store
from gradsharding.client.connection.url_access import UrlAccess
from gradsharding.client.download import Downloaded, download
from gradsharding.client.errors import RosterChanged, TooLate
from gradsharding.client.series.assignment import Assignment
from gradsharding.client.series.federation import Federation
from gradsharding.client.upload import Uploaded, upload
from gradsharding.documents.invitation import Invitation
from gradsharding.documents.urls import UrlSet
from gradsharding.errors import MemberRemoved
from gradsharding.model_files.mapped import load
from gradsharding.store.wire.retry import RetryPolicy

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
