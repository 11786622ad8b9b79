"""Simulate eight clients that each train a classifier and upload it as a .safetensors file.

Each client sees only four of the ten classes, so its own model is poor, but the weighted mean knows
them all. The data is synthetic: noisy copies of ten random images. Their 768 x 768 pixels make a
model of 22.5 MiB, enough for four shards. A real client needs only the last step, which is to PUT
one object.

To run without a cluster, start ``gradsharding store`` and export the variables that it prints.
"""

import io
import json
import os
import sys
from urllib.parse import urlsplit

import numpy as np
from minio import Minio

CLIENTS = 8
CLASSES = 10
PIXELS = 768 * 768
STEPS = 3
RATE = 10 / PIXELS
CENTRES = np.random.default_rng(7).standard_normal((CLASSES, PIXELS), "f4")


def examples(random, count, classes):
    labels = np.resize(classes, count)
    points = random.standard_normal((count, PIXELS), "f4")
    points += CENTRES[labels]
    return points, labels


def train(points, labels):
    """Fit a softmax regression by gradient descent, starting from zeros."""
    weight = np.zeros((CLASSES, PIXELS), "f4")
    bias = np.zeros(CLASSES, "f4")
    one_hot = np.eye(CLASSES, dtype="f4")[labels]
    for _ in range(STEPS):
        scores = points @ weight.T + bias
        exponentials = np.exp(scores - scores.max(axis=1, keepdims=True))
        error = (exponentials / exponentials.sum(axis=1, keepdims=True) - one_hot) / len(labels)
        weight -= RATE * error.T @ points
        bias -= RATE * error.sum(axis=0)
    return {"bias": bias, "weight": weight}


def safetensors(tensors, num_examples):
    """Serialize to safetensors. num_examples is the client's weight in the mean."""
    header, data = {"__metadata__": {"format": "pt", "num_examples": str(num_examples)}}, b""
    for name, values in tensors.items():
        body = values.astype("<f4").tobytes()  # always C order
        header[name] = {
            "dtype": "F32",
            "shape": values.shape,
            "data_offsets": [len(data), len(data) + len(body)],
        }
        data += body
    text = json.dumps(header).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text + data


def setting(name, aws_name):
    """Read an environment variable by the sample's name, falling back to the standard AWS name."""
    found = os.environ.get(name) or os.environ.get(aws_name)
    if not found:
        sys.exit(f"{aws_name} is not set. Export the variables that `gradsharding store` prints.")
    return found


def main():
    environment = os.environ
    endpoint = urlsplit(setting("S3_ENDPOINT", "AWS_ENDPOINT_URL"))
    credentials = (
        setting("S3_ACCESS_KEY", "AWS_ACCESS_KEY_ID"),
        setting("S3_SECRET_KEY", "AWS_SECRET_ACCESS_KEY"),
    )
    store = Minio(endpoint.netloc, *credentials, secure=endpoint.scheme == "https")
    bucket, prefix = (
        environment.get("BUCKET", "federation"),
        environment.get("PREFIX", "digits/7/updates/"),
    )
    if not store.bucket_exists(bucket):
        store.make_bucket(bucket)
    for client in range(CLIENTS):
        random = np.random.default_rng(client + 1)
        count = int(random.integers(4, 13))
        classes = (client + np.arange(4)) % CLASSES
        body = safetensors(train(*examples(random, count, classes)), count)
        key = f"{prefix}client-{client}.safetensors"
        store.put_object(bucket, key, io.BytesIO(body), len(body))
        size = f"{len(body) / 2**20:.1f} MiB"
        print(f"client {client}: {count} examples of classes {classes}, {size}", flush=True)


if __name__ == "__main__":
    main()
