"""Compute each site's gradient, and upload it. A site needs nothing from GradsSharding."""

import io
import os
from urllib.parse import urlsplit

import safetensors.torch
from minio import Minio
from minio.credentials import EnvAWSProvider
from task import SITES, gradient

BUCKET = "federation"

if not os.environ.get("AWS_ENDPOINT_URL"):
    raise SystemExit("AWS_ENDPOINT_URL is not set. Export your store's URL and credentials.")
endpoint = urlsplit(os.environ["AWS_ENDPOINT_URL"])
store = Minio(endpoint.netloc, secure=endpoint.scheme == "https", credentials=EnvAWSProvider())

for site, examples in SITES.items():
    # The round weights each gradient by this number.
    metadata = {"num_examples": str(len(examples))}
    body = safetensors.torch.save(gradient(examples), metadata)
    store.put_object(BUCKET, f"gradients/updates/{site}.safetensors", io.BytesIO(body), len(body))
    print(f"{site}: uploaded {len(body) / 2**20:.0f} MiB for a batch of {len(examples)}")
