"""Give an evaluator access to the earlier models that it has not scored.

No round waits for an evaluator, so the pointer may pass several models while it scores one.
Retention keeps a model for as long as its record of evaluations is open.
"""

from collections.abc import Callable, Mapping
from dataclasses import replace
from typing import NamedTuple

from gradsharding._coordinator.members.grants import Grant
from gradsharding._shared.documents.evaluation import ModelId
from gradsharding._shared.documents.invitation import UnscoredModel
from gradsharding._shared.documents.keys import MANIFEST_SUFFIX
from gradsharding._shared.documents.urls import ObjectLocation
from gradsharding._shared.store import Bucket

MAX_BACKLOG = 100
"""The newest unscored models that a document lists. Each costs three URLs in every round."""

Unscored = Callable[[str], Mapping[int, ModelId]]
"""Returns the models that await a member's scores, by number."""


class _Found(NamedTuple):
    model: UnscoredModel
    keys: list[str]


class Backlogs:
    """Looks up each model once per evaluator. Threads may serve different evaluators at once."""

    def __init__(self, output: Bucket, unscored: Unscored) -> None:
        self._output = output
        self._unscored = unscored
        self._found: dict[str, dict[ModelId, _Found | None]] = {}

    def extend(self, published: Grant, evaluator: str, current: int | None) -> Grant:
        """Add an evaluator's unscored models before the ``current`` one. Raises StoreError."""
        unscored = self._unscored(evaluator)
        earlier = sorted(number for number in unscored if current is not None and number < current)
        known = self._found.get(evaluator, {})
        found = {}
        for number in earlier[-MAX_BACKLOG:]:
            model = unscored[number]
            found[model] = known[model] if model in known else self._find(number, model, published)
        self._found[evaluator] = found
        existing = [entry for entry in found.values() if entry is not None]
        reads = [ObjectLocation(self._output.name, key) for entry in existing for key in entry.keys]
        return replace(
            published,
            reads=tuple(dict.fromkeys([*published.reads, *reads])),
            backlog=tuple(entry.model for entry in existing),
        )

    def _find(self, number: int, model: ModelId, published: Grant) -> _Found | None:
        output = self._output
        info = output.stat(model.key)
        if info is None or info.etag != model.etag:
            return None
        unscored = UnscoredModel(number + 1, model.key, model.etag, info.size)
        if output.stat(model.key + MANIFEST_SUFFIX):
            return _Found(unscored, [model.key, model.key + MANIFEST_SUFFIX])
        # The initial model has no manifest to list its config files.
        folder = model.key[: model.key.rfind("/") + 1]
        config = tuple(name for name, _ in published.config if output.stat(folder + name))
        keys = [model.key, *(folder + name for name in config)]
        return _Found(replace(unscored, config=config), keys)
