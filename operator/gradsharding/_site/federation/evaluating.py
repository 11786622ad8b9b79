"""Upload a site's evaluation of a model."""

from __future__ import annotations

import hashlib
import math
import time
from collections.abc import Mapping
from types import MappingProxyType
from typing import TYPE_CHECKING, Any

from gradsharding._shared.documents.evaluation import Evaluation, ModelId, evaluation_key
from gradsharding._site.transport.connection.operations import Payload, put_object
from gradsharding._site.transport.connection.url_access import UrlAccess
from gradsharding.errors import StoreRefused
from gradsharding.formats.metadata.metrics import validated
from gradsharding.formats.metadata.num_examples import split_num_examples, written

if TYPE_CHECKING:
    from gradsharding._site.transport.connection.access import Access
    from gradsharding._site.transport.connection.waiting import Tell
    from gradsharding.api.pointer import Pointer

NO_SCORES: Mapping[str, float] = MappingProxyType({})
"""Tells the series not to wait for this site's scores. Any other empty mapping is a mistake."""

_DEFAULT_WAIT_SECONDS = 60.0
_SHARE_OF_ROUND = 0.1


def seconds_to_store_scores(pointer: Pointer, *, is_evaluator: bool) -> float:
    """Return how long a site waits for a full or read-only store to take its scores.

    Scores can have a bucket of their own, so waiting must not cost a trainer its round.
    """
    seconds = pointer.evaluation_seconds or _DEFAULT_WAIT_SECONDS
    if is_evaluator or pointer.has_ended or pointer.deadline is None:
        return seconds
    return min(seconds, _SHARE_OF_ROUND * (pointer.deadline - time.time()))


def send_evaluation(
    store: Access,
    pointer: Pointer,
    client: str,
    metrics: Mapping[str, Any],
    num_examples: float | None,
    tell: Tell,
) -> bool:
    """Store scores of the pointer's model in its bucket, as ``Federation.submit_evaluation`` does."""
    abstains = metrics is NO_SCORES
    if isinstance(metrics, Mapping):  # ``validated`` reports anything else
        metrics, among_metrics = split_num_examples(metrics)
        num_examples = among_metrics if num_examples is None else num_examples
    count = None if num_examples is None else int(written(num_examples))
    if pointer.model is None or pointer.evaluation is None:
        tell(f"no evaluation was sent: the series {pointer.series!r} collects none for this model")
        return False
    valid, found = validated(metrics, "evaluation", pointer.best_metric)
    for warning in found:
        tell(warning.message)
    if not valid and not abstains:
        tell("no evaluation was sent: it has no valid metric")
        return False
    key = evaluation_key(pointer.evaluation, client)
    body = Evaluation(ModelId(pointer.model.key, pointer.model.etag), valid, count).to_json()
    md5 = hashlib.md5(body, usedforsecurity=False).hexdigest()
    # AWS S3 rejects a Content-MD5 that the URL's signature does not cover.
    payload = Payload(body, len(body), md5 if store.can_sign else None)
    try:
        put_object(store, key, payload, condition={}, metadata={}, intended=md5)
    except StoreRefused as error:
        is_withdrawn = isinstance(store, UrlAccess) and all(
            update.key != key for update in store.urls.updates
        )
        if not is_withdrawn or error.code != "AccessDenied":
            raise
        # A member's URL is withdrawn some time after the series has moved on.
        tell(
            f"no evaluation was sent: the series no longer takes any for {pointer.model.key}. If "
            "this recurs, score fewer examples, or ask for a higher spec.evaluation.deadlineSeconds"
        )
        return False
    return True


def late_message(pointer: Pointer, seconds_late: float) -> str:
    """Tell an evaluator that the runner no longer waited for its scores of the pointer's model."""
    assert pointer.model is not None
    return (
        f"warning: the scores of {pointer.model.key} came {math.ceil(seconds_late)} s after their "
        "deadline, so they did not count, unless the coordinator was offline. Score fewer "
        "examples, or ask for a higher spec.evaluation.deadlineSeconds"
    )
