"""Store a summary of a series' history, so that an edit or a restart need not replay it.

The summary is only a cache. Any runner overwrites it, and one that cannot be used is ignored. It
names the commit of its newest round, so it stays valid while an earlier release adds rounds, and
becomes void when that round is deleted or runs again. Every function may raise StoreError.
"""

import hashlib
import json
import logging
from collections.abc import Iterable, Mapping
from dataclasses import asdict
from typing import Any, NamedTuple

from gradsharding._coordinator.evaluation.frozen import publishes_evaluations
from gradsharding._coordinator.rounds.results import committed_manifest, read_document
from gradsharding._coordinator.series.history_limits import HistoryLimits
from gradsharding._coordinator.series.records import immutable_fields
from gradsharding._shared.documents.keys import SERIES_SUFFIX
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._shared.store import Bucket
from gradsharding.api.series import NUMBER, SeriesSpec
from gradsharding.errors import StoreRefused
from gradsharding_reducer.task import canonical_json

_log = logging.getLogger("gradsharding.series")

VERSION = 1

_UPDATE_RULES = 2
"""The version of the ranking by updates. Raising it replays every series with ``spec.best``."""

_EVALUATION_RULES = 5
"""The version of the ranking by evaluations. Raising it replays only the series that have any."""


class Summary(NamedTuple):
    """The states of the ``ranking`` and of pruning. Each is None if it is unknown.

    ``retention`` is the progress of ``retention.rounds``, and ``updates`` of ``retention.updates``.
    """

    ranking: Mapping[str, Any] | None = None
    retention: Mapping[str, Any] | None = None
    updates: Mapping[str, Any] | None = None


def summary_key(series: SeriesSpec) -> str:
    """Return the key in the output bucket, whose ending keeps it from counting as a config file."""
    return str(series.template["output"]["key"]).replace(NUMBER, "summary") + SERIES_SUFFIX


def is_long(series: SeriesSpec, number: int, limits: HistoryLimits) -> bool:
    """Return whether the history up to this round is worth a summary."""
    return number - series.first_round + 1 >= limits.min_rounds


def summary_round(series: SeriesSpec, output: Bucket) -> int | None:
    """Return the last successful round as of the summary, which may be out of date."""
    content = _read_content(series, output)
    return None if content is None else int(content["round"])


def read_summary(series: SeriesSpec, output: Bucket) -> Summary:
    """Return the parts of the summary that hold for this spec and the stored rounds."""
    content = _read_content(series, output)
    if content is None or content.get("series") != _series_digest(series):
        return Summary()
    manifest = committed_manifest(output, series.output_key(content["round"]))
    if manifest is None or commit_of(manifest) != content.get("commit"):
        return Summary()
    has_same_rules = content.get("rules") == _rules_digest(series)
    ranking = content.get("ranking") if has_same_rules else None
    return Summary(ranking, content.get("retention"), content.get("updates"))


def write_summary(
    series: SeriesSpec, output: Bucket, last: int, commit: str, summary: Summary
) -> None:
    """Store a summary with one request. ``commit`` is that of the round ``last``."""
    content = {
        "series": _series_digest(series),
        "rules": _rules_digest(series),
        "round": last,
        "commit": commit,
        **summary._asdict(),
    }
    document = {"version": VERSION, "sha256": _digest(content), "content": content}
    output.put(summary_key(series), canonical_json(document))


def commit_of(manifest: Manifest) -> str:
    """Return a value that changes when a round runs again."""
    return _digest([manifest.committed, manifest.output.etag])


def to_spans(numbers: Iterable[int]) -> list[list[int]]:
    """Write round numbers as the first and last of each consecutive run."""
    spans: list[list[int]] = []
    for number in sorted(numbers):
        if spans and spans[-1][1] == number - 1:
            spans[-1][1] = number
        else:
            spans.append([number, number])
    return spans


def from_spans(spans: Iterable[list[int]], within: range) -> set[int]:
    """Reverse ``to_spans``, and leave out the numbers that are not ``within`` the range."""
    numbers: set[int] = set()
    for first, last in spans:
        numbers.update(range(max(first, within.start), min(last + 1, within.stop)))
    return numbers


def _read_content(series: SeriesSpec, output: Bucket) -> Mapping[str, Any] | None:
    try:
        document = read_document(output, summary_key(series))
    except StoreRefused as error:  # permissions may name only the rounds' own keys
        _log.debug("series %s: cannot read the summary: %s", series.name, error)
        return None
    if document is None or document.get("version") != VERSION:
        return None
    content = document.get("content")
    if not isinstance(content, dict) or document.get("sha256") != _digest(content):
        return None
    return content if type(content.get("round")) is int else None


def _series_digest(series: SeriesSpec) -> str:
    """Cover the fields that decide which objects belong to the series."""
    evaluations = series.evaluation and series.pointer and asdict(series.pointer)
    return _digest([immutable_fields(series), evaluations])


def _rules_digest(series: SeriesSpec) -> str:
    """Cover whatever else gives the same records another ranking."""
    goal = series.best and [series.best.metric, series.best.mode, _UPDATE_RULES]
    restarts = [asdict(restart) for restart in series.restarts.history]
    rules: list[object] = [goal, restarts, publishes_evaluations(series)]
    if series.evaluation is not None:
        rules.append(_EVALUATION_RULES)
    if series.evaluators:
        rules.append("evaluators")
    if series.evaluation and series.best and series.retention and series.retention.rounds:
        rules.append(series.retention.rounds)  # it limits the unscored models that are remembered
    return _digest(rules)


def _digest(value: object) -> str:
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()
