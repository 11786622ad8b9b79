"""The marks that say how a site prepares its data. Releases up to 0.10.0 ignore them."""

import hashlib
import json
from collections.abc import Iterable, Mapping

from gradsharding.formats.header import TensorEntry

LABELS = "gradsharding.labels"
HEAD = "gradsharding.head"
"""The name of a tensor that has a row for each of the labels."""
VOCABULARY = "gradsharding.vocabulary"
BASE_VOCABULARY = "gradsharding.base_vocabulary"
"""A digest of the vocabulary without its added tokens, such as one for padding."""
CHAT_TEMPLATE = "gradsharding.chat_template"
COUNT_UNIT = "gradsharding.count_unit"
PREPARATION = (LABELS, HEAD, VOCABULARY, BASE_VOCABULARY, CHAT_TEMPLATE, COUNT_UNIT)


def short_digest(value: object) -> str:
    """Identify a JSON value well enough to notice a mistake."""
    return hashlib.sha256(json.dumps(value, sort_keys=True).encode()).hexdigest()[:8]


def labels_mark(id2label: Mapping[int, object] | Mapping[str, object]) -> dict[str, str]:
    """Describe labels: the first few, a digest of their order, and after ``#`` one of their set."""
    if all(label == f"LABEL_{key}" for key, label in id2label.items()):
        return {}  # placeholders
    rows = sorted((str(key).zfill(10), str(label)) for key, label in id2label.items())
    names = [label for _, label in rows]
    first_names = ", ".join(names)[:50]
    return {LABELS: f"{first_names} ({short_digest(rows)})#{short_digest(sorted(names))}"}


def without_local_labels(
    metadata: Mapping[str, str], selected: Iterable[TensorEntry]
) -> Mapping[str, str]:
    """Drop the labels if the round leaves out their head, because each site may then have its own."""
    head = metadata.get(HEAD)
    if head is None or any(tensor.name == head for tensor in selected):
        return metadata
    return {key: value for key, value in metadata.items() if key != LABELS}


def label_order(metadata: Mapping[str, str]) -> dict[str, str]:
    """Return a config field named after the set of labels, so that only equal sets are compared."""
    order, _, names = metadata.get(LABELS, "").rpartition("#")
    return {f"id2label order {names[:8]}": order[:80]} if order else {}
