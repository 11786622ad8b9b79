"""A round of a series stores each member's own values, unless it adds noise."""

import json
from dataclasses import replace

import pytest
import safetensors.numpy
from support.role_models import CLIPPING, NOISE, SECRET, changes, fill, model
from support.round_kit import OUTPUT, PREFIX, SMALL, SOON, keys_under, make_round, run, spec

from gradsharding._shared.documents.site_values import SITES_SUFFIX
from gradsharding.api.members import Member
from gradsharding.formats.metadata.metrics import METRICS

LOSSES = {"north": 0.123456, "south": 0.234567, "west": 0.876543}


@pytest.mark.parametrize(("aggregation", "stores"), [(CLIPPING, True), (NOISE, False)])
def test_round_with_noise_stores_no_members_values(bucket, platform, aggregation, stores):
    fill(bucket, clients=0)
    for seed, (name, loss) in enumerate(LOSSES.items(), 1):
        marks = {"num_examples": "1", METRICS: json.dumps({"loss": loss})}
        bucket.put(f"{PREFIX}{name}.safetensors", safetensors.numpy.save(model(seed), marks))
    quorum = {"updates_minCount": 3, "updates_maxCount": 3}
    settings = spec(**changes(**aggregation) | quorum, updates_metrics="Always")
    settings = replace(settings, members=tuple(map(Member, LOSSES)))
    round_ = make_round(bucket, spec=settings, tuning=SMALL, timing=SOON.in_series(), wait=False)

    assert run(round_, platform, noise_secret=SECRET).succeeded

    written = {key: bucket.get(key) for key in keys_under(bucket, OUTPUT)}
    assert (OUTPUT + SITES_SUFFIX in written) is stores
    for value in (b'"norm"', *(str(loss).encode() for loss in LOSSES.values())):
        assert any(value in body for body in written.values()) is stores
