"""A loopback reverse proxy that enforces one S3 provider's rules on top of a test store.

The test stores accept requests that hosted stores reject. ``StrictS3`` closes that gap and injects
faults::

    with StrictS3(seaweedfs.endpoint, AWS, secret_key=seaweedfs.secret_key) as front:
        fault = front.inject(Fault.LOSE_RESPONSE, lambda r: r.operation == "UploadPart")
        upload_through(front.endpoint)
        assert fault.hits == 1

Only path-style addressing over HTTP is supported.
"""

from support.strict_s3.faults import Fault, Injection
from support.strict_s3.front import StrictS3
from support.strict_s3.messages import Request
from support.strict_s3.profiles import AWS, AWS_KMS, CEPH, LENIENT, PROFILES, R2, SCALEWAY, Profile
from support.strict_s3.store import StrictStore

__all__ = [
    "AWS",
    "AWS_KMS",
    "CEPH",
    "LENIENT",
    "PROFILES",
    "R2",
    "SCALEWAY",
    "Fault",
    "Injection",
    "Profile",
    "Request",
    "StrictS3",
    "StrictStore",
]
