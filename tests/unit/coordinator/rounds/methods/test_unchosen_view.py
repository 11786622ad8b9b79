"""Krum's score is a sum of distances to the others' updates, so its site must not see it."""

import json
import re

from support.role_models import aggregate, changes, fill
from support.round_kit import PREFIX

from gradsharding._coordinator.rounds.views import Views
from gradsharding._shared.documents.manifest import Manifest


def test_only_the_manifest_has_the_score(bucket, platform):
    fill(bucket)
    document = aggregate(bucket, platform, **changes("Krum", byzantine=1))
    [row] = [row for row in document["unchosen"] if row["key"] == f"{PREFIX}7.safetensors"]
    assert row["score"] > 0
    [shown] = json.loads(Views(Manifest(document), PREFIX).to_json("7"))["unchosen"]
    assert shown.keys() == {"key", "etag", "reason"}
    assert not re.search(r"\d", shown["reason"])
