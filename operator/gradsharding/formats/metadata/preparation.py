"""The marks that say how a site prepares its data. Releases up to 0.10.0 ignore them."""

import hashlib
import json
from collections.abc import Mapping

LABELS = "gradsharding.labels"
VOCABULARY = "gradsharding.vocabulary"
CHAT_TEMPLATE = "gradsharding.chat_template"
COUNT_UNIT = "gradsharding.count_unit"
PREPARATION = (LABELS, VOCABULARY, CHAT_TEMPLATE, COUNT_UNIT)


def short_digest(value: object) -> str:
    """Identify a JSON value well enough to notice a mistake."""
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:8]


def labels_mark(id2label: Mapping[int, object] | Mapping[str, object]) -> dict[str, str]:
    """Describe labels: the first few, a digest of their order, and after ``#`` one of their set."""
    if all(label == f"LABEL_{key}" for key, label in id2label.items()):
        return {}  # placeholders
    rows = sorted((str(key).zfill(10), str(label)) for key, label in id2label.items())
    names = [label for _, label in rows]
    return {LABELS: f"{', '.join(names)[:50]} ({short_digest(rows)})#{short_digest(sorted(names))}"}


def label_order(metadata: Mapping[str, str]) -> dict[str, str]:
    """Return a config field named after the set of labels, so that only equal sets are compared."""
    order, _, names = metadata.get(LABELS, "").rpartition("#")
    return {f"label order {names[:8]}": order[:80]} if order else {}
