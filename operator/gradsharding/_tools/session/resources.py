"""Load a round or a series from a file or a mapping. Every function may raise ResourceError."""

import os
import warnings
from collections.abc import Callable, Mapping
from dataclasses import replace
from pathlib import Path
from typing import Any

from gradsharding._shared.store.endpoint import region_warnings
from gradsharding._tools.session.arguments import UsageError
from gradsharding.api.fields import describe_value
from gradsharding.api.files.resource_file import resource_in_mapping
from gradsharding.api.files.resource_yaml import MAX_CHARACTERS, MAX_DEPTH, decoded
from gradsharding.api.series import KIND as SERIES_KIND
from gradsharding.api.series import SeriesSpec, load_resource, parse_series
from gradsharding.api.spec import RoundSpec, parse_round
from gradsharding.errors import ResourceError

Resource = str | os.PathLike[str] | Mapping[str, Any]
"""The path of a YAML or JSON file, or the same document as a mapping."""


def read_round(resource: Resource) -> RoundSpec:
    """Load an AggregationRound."""
    return _load(resource, parse_round)


def read_series(resource: Resource) -> SeriesSpec:
    """Load an AggregationSeries."""
    return _load(resource, parse_series)


def read_resource(resource: Resource) -> RoundSpec | SeriesSpec:
    """Load either kind. A file is read only once, because it may be a pipe."""
    return _load(resource, _parse_by_kind)


def _parse_by_kind(document: object) -> RoundSpec | SeriesSpec:
    is_series = isinstance(document, dict) and document.get("kind") == SERIES_KIND
    return parse_series(document) if is_series else parse_round(document)


def _load[T: RoundSpec | SeriesSpec](resource: object, parse: Callable[[object], T]) -> T:
    loaded = _read_and_parse(resource, parse)
    _warn_about_region(loaded)
    return loaded


def _warn_about_region(resource: RoundSpec | SeriesSpec) -> None:
    """Warn before the first request, which may fail because it goes to the wrong region."""
    if isinstance(resource, SeriesSpec):
        resource = resource.round(resource.first_round, None)
    store = resource.store
    for warning in region_warnings(store.endpoint, store.region):
        warnings.warn(warning, stacklevel=2)


def _read_and_parse[T: RoundSpec | SeriesSpec](resource: object, parse: Callable[[object], T]) -> T:
    if isinstance(resource, Mapping):
        found = resource_in_mapping(_plain_copy(resource))
        return replace(parse(found.document), secrets=found.secrets)
    if not isinstance(resource, str | os.PathLike):
        raise UsageError(
            f"The resource must be a path or a mapping, not {describe_value(resource)}."
        )
    file = Path(os.fsdecode(resource))
    return load_resource(read_text(file), str(file), parse)


def _plain_copy(value: object, depth: int = 0) -> object:
    """Copy into dicts and lists, so that the caller's later changes cannot affect a run."""
    if depth > MAX_DEPTH:
        raise ResourceError(f"the resource is nested more than {MAX_DEPTH} levels deep")
    if isinstance(value, Mapping):
        return {name: _plain_copy(item, depth + 1) for name, item in value.items()}
    if isinstance(value, list | tuple):
        return [_plain_copy(item, depth + 1) for item in value]
    return value


def read_text(file: Path) -> str:
    """Read and decode a resource file."""
    try:
        with file.open("rb") as opened:
            body = opened.read(4 * (MAX_CHARACTERS + 2))
        return decoded(body, str(file))
    except IsADirectoryError:
        raise ResourceError(
            f"{file} is a folder, not a resource file. If it is a trial, read it with "
            "gradsharding report, verify or watch, or resume it with gradsharding simulate."
        ) from None
    except OSError as error:
        if "\n" in str(file):
            raise ResourceError(
                "expected the path of a resource, not its text: parse YAML into a mapping first"
            ) from None
        raise ResourceError(f"{file} cannot be read: {error.strerror}") from None
    except ValueError:
        raise ResourceError(f"{describe_value(str(file))} is not a valid path") from None
