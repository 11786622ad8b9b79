"""The record of what each member reported in a round, and of what the runner measured.

Members read manifests, so it is a separate object, for which none of them gets a URL.
"""

import json
from collections.abc import Mapping

from gradsharding._shared.documents.keys import SERIES_SUFFIX
from gradsharding._shared.documents.shapes import load, number, record, scalar, text

SITES_SUFFIX = f".sites{SERIES_SUFFIX}"
"""Appended to the output key. With this ending, no release copies it as a model's config file."""

SECONDS = "(seconds)"
NORM = "(norm)"
"""The runner's own measurements. No site can report them, because of ``NAME_RULE``."""

Values = Mapping[str, Mapping[str, float]]
"""Maps each name to its values by member."""

_VERSION = 1
_SHAPE = record(
    {
        "version": scalar(str(_VERSION), lambda value: value == _VERSION),
        "model_etag": text,
        "values": record(others=record(others=number)),
    }
)


def site_values_json(model_etag: str, values: Values) -> bytes:
    """Serialize the record of the round that wrote this model."""
    return json.dumps({"version": _VERSION, "model_etag": model_etag, "values": values}).encode()


def parse_site_values(body: bytes, model_etag: str | None) -> Values:
    """Return the values, or none if they are those of an earlier run. Raises DocumentError."""
    document = load(body, _SHAPE)
    return document["values"] if document["model_etag"] == model_etag else {}
