"""How to connect to the test cluster's API server without kubectl."""

import base64
import json
import ssl
from urllib.parse import urlsplit

from support.cluster import kubectl


def api_server():
    """Return the server's parsed URL, and a TLS context that trusts the cluster's CA."""
    config = kubectl("config", "view", "--raw", "--minify", "--flatten", "-o", "json").stdout
    cluster = json.loads(config)["clusters"][0]["cluster"]
    authority = base64.b64decode(cluster["certificate-authority-data"]).decode()
    context = ssl.create_default_context(cadata=authority)
    # As kubectl does, accept a CA without keyUsage. The chain and the name are still verified.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    return urlsplit(cluster["server"]), context
