"""Encode a report as JSON in pieces, so that a long series needs little memory."""

import json
from collections.abc import Iterator

from gradsharding._tools.reports.report import (
    SeriesReport,
    document_of,
)


def report_json(report: SeriesReport) -> Iterator[str]:
    """Yield the JSON of ``to_dict`` in pieces, with only one round converted at a time."""
    return _json_pieces(document_of(report, iter))


def _json_pieces(value: object) -> Iterator[str]:
    """Encode like ``json.dumps``, with an array for each iterator. Keys must be strings."""
    if isinstance(value, dict):
        yield "{"
        for index, (key, item) in enumerate(value.items()):
            yield f"{', ' if index else ''}{json.dumps(key)}: "
            yield from _json_pieces(item)
        yield "}"
    elif isinstance(value, Iterator):
        yield "["
        for index, item in enumerate(value):
            yield f"{', ' if index else ''}{json.dumps(item)}"
        yield "]"
    else:
        yield json.dumps(value)
