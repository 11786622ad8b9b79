"""Format rules for the strings in a resource.

The CRDs express the same rules in CEL. Change both together; ``tests/crd`` compares them.
"""

import re
from collections.abc import Callable
from typing import NamedTuple

from gradsharding._shared.documents.keys import MODELS
from gradsharding._shared.secure import roster


class Rule(NamedTuple):
    """A predicate that valid strings satisfy, and the error text that follows the field path."""

    holds: Callable[[str], object]
    description: str


MAX_KEY_BYTES = 900
"""S3 allows 1024 bytes. The remainder is reserved for the suffix of the round's working objects,
``.round/<uid>/<revision>/shards/<shard>/<part>.json``.
"""

_LABEL = r"[a-z0-9]([a-z0-9-]*[a-z0-9])?"
_DNS_NAME = rf"{_LABEL}(\.{_LABEL})*"
_FUNCTION = r"(arn:aws[a-z-]*:lambda:[a-z0-9-]+:[0-9]{12}:function:)?[A-Za-z0-9_-]{1,64}(:([A-Za-z0-9_-]{1,128}|\$LATEST))?"


def _matches(pattern: str, max_length: int = 1024) -> Callable[[str], object]:
    compiled = re.compile(pattern)
    return lambda text: len(text) <= max_length and compiled.fullmatch(text)


def _lacks(pattern: str) -> Callable[[str], object]:
    compiled = re.compile(pattern)
    return lambda text: not compiled.search(text)


def _has_valid_port(endpoint: str) -> bool:
    port = re.search(r":([0-9]{5})$", endpoint)
    return port is None or int(port[1]) <= 65535


ROUND = (
    # Like a CronJob name, this leaves 11 characters of a label value or pod name for a suffix.
    Rule(
        _matches(_LABEL, 52),
        "must be at most 52 lowercase letters, digits or hyphens, and start and end with a letter "
        "or digit",
    ),
)
SERIES = (
    # Round names append a hyphen and up to seven digits.
    Rule(
        _matches(_LABEL, 44),
        "must be at most 44 lowercase letters, digits or hyphens, and start and end with a letter "
        "or digit (round names are derived from it)",
    ),
)
MEMBER = (
    # Without dots, a name cannot be confused with a suffix or a relative path.
    Rule(
        _matches(r"[A-Za-z0-9][A-Za-z0-9_-]*", 63),
        "must be 1 to 63 letters, digits, hyphens or underscores, and start with a letter or digit",
    ),
    Rule(
        _lacks(r"[-_][0-9]+[-_][oO][fF][-_][0-9]+$"),
        "must not end like -1-of-3, which marks one file of a multi-file checkpoint",
    ),
)
SECURE_ID = (
    # A site names a file after it.
    Rule(
        _matches(r"[A-Za-z0-9][A-Za-z0-9_-]*", 64),
        "must be 1 to 64 letters, digits, hyphens or underscores, and start with a letter or digit",
    ),
)
MODEL_DIGEST = (
    Rule(
        _matches(roster.MODEL_DIGEST),
        "must be 64 hexadecimal digits in lower case, as gradsharding roster --urls prints them",
    ),
)
PUBLIC_KEY = (
    Rule(
        _matches(roster.PUBLIC_KEY),
        "must be a public key as 'gradsharding keygen' prints it: ed25519: and 44 characters",
    ),
)
PATTERN = (Rule(lambda text: 1 <= len(text) <= 200, "must have 1 to 200 characters"),)
SECRET = (
    Rule(_matches(_DNS_NAME, 253), "must be the lowercase name of a Secret in the same namespace"),
)
ENDPOINT = (
    Rule(
        _matches(rf"https?://({_DNS_NAME}|\[[0-9a-f:]+\])(:[1-9][0-9]{{0,4}})?", 300),
        "must be http(s)://HOST[:PORT] with a lowercase host and no path, such as "
        "http://minio.storage.svc:9000",
    ),
    Rule(_has_valid_port, "must have a port from 1 to 65535"),
)
REGION = (
    Rule(
        _matches(r"[A-Za-z0-9_-]+", 63),
        "must be 1 to 63 letters, digits, hyphens or underscores, such as us-east-1",
    ),
)
BUCKET = (
    Rule(
        lambda text: 3 <= len(text) <= 63 and re.fullmatch(_DNS_NAME, text),
        "must be 3 to 63 lowercase letters, digits, hyphens or dots, and each dot-separated part "
        "must start and end with a letter or digit",
    ),
    Rule(
        lambda text: not re.fullmatch(r"[0-9]+(\.[0-9]+){3}", text),
        "must not look like an IP address",
    ),
    Rule(
        _lacks(r"^(xn--|sthree-|amzn-s3-demo-)"),
        "must not start with xn--, sthree- or amzn-s3-demo-, which S3 reserves",
    ),
    Rule(
        _lacks(r"(-s3alias|--ol-s3|\.mrap|--x-s3|--table-s3)$"),
        "must not end with -s3alias, --ol-s3, .mrap, --x-s3 or --table-s3, which S3 reserves",
    ),
)
FUNCTION = (
    Rule(
        _matches(_FUNCTION),
        "must be the name or ARN of an AWS Lambda function, with an optional version or alias",
    ),
)

_RELATIVE = (
    Rule(_lacks(r"^/"), "must not start with '/': S3 keys are relative to the bucket"),
    Rule(_lacks(r"//"), "must not contain '//'"),
    Rule(_lacks(r"(^|/)\.\.?(/|$)"), "must not contain '.' or '..' as a path segment"),
    # A YAML escape can produce surrogates, which UTF-8 cannot encode.
    Rule(_lacks(r"[\x00-\x1f\x7f-\x9f\ud800-\udfff]"), "must not contain control characters"),
    Rule(
        lambda text: len(text.encode()) <= MAX_KEY_BYTES,
        f"must be at most {MAX_KEY_BYTES} bytes of UTF-8",
    ),
)
PREFIX = (
    # This also rejects an empty prefix, under which every output would be read as an update.
    Rule(lambda text: text.endswith("/"), "must end with '/', because it names a folder"),
    *_RELATIVE,
)
KEY = (Rule(lambda text: text.endswith(".safetensors"), "must end with '.safetensors'"), *_RELATIVE)
OUTPUT = (
    Rule(lambda text: text.endswith(MODELS), "must end with '.safetensors'"),
    *_RELATIVE,
)
POINTER = (Rule(lambda text: text.endswith(".json"), "must end with '.json'"), *_RELATIVE)
