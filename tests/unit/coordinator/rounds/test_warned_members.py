"""A round stores whom its warnings concern, so that nobody has to read that from their text."""

import json

import pytest
import safetensors.numpy
from support.round_kit import OUTPUT, PREFIX, document, keys_under, make_round, run, spec, tensors

from gradsharding._coordinator.rounds.state.keys import Keys
from gradsharding._coordinator.rounds.state.step import Calls
from gradsharding._coordinator.rounds.views import Views
from gradsharding._shared.documents.manifest import Manifest
from gradsharding._site.transport.objects.manifest import ManifestCache
from gradsharding.formats.metadata import preparation

ALPHAS = {"8": None, "16": None, "north": "8", "south": "16"}


def upload_alphas(bucket, alphas):
    for seed, (name, alpha) in enumerate(alphas.items()):
        metadata = {"num_examples": "1"} | ({"ss_network_alpha": alpha} if alpha else {})
        bucket.put(f"{PREFIX}{name}.safetensors", safetensors.numpy.save(tensors(seed), metadata))


@pytest.mark.parametrize("restarts", [False, True])
def test_alphas_are_not_taken_for_the_members_with_those_names(bucket, platform, restarts):
    upload_alphas(bucket, ALPHAS)
    settings = spec(updates_minCount=4, updates_maxCount=4)
    round_ = make_round(bucket, spec=settings)
    plan_key = Keys(OUTPUT, "uid-1").plan(1)
    while (plan := bucket.get(plan_key)) is None:
        round_.reconcile(Calls())
    assert [set(row) for row in json.loads(plan)["warnings"]] == [{"code", "message"}]

    run(make_round(bucket, spec=settings) if restarts else round_, platform)

    manifest = Manifest(document(bucket))
    assert manifest.warned == {"ConfigMismatch": ["north", "south"]}
    assert keys_under(bucket, f"{OUTPUT}.round/") == []
    cache = ManifestCache()
    cache._manifests[bucket.name, OUTPUT] = manifest
    assert [name for name in ALPHAS if cache.warnings(name)] == ["north", "south"]


@pytest.mark.parametrize("key", ["ss_network_alpha", preparation.LABELS, preparation.CHAT_TEMPLATE])
def test_a_sites_view_has_its_warning_but_not_the_other_sites_name_or_value(bucket, platform, key):
    values = {"north": "31337", "south": "27182"}
    for seed, (name, value) in enumerate(values.items()):
        body = safetensors.numpy.save(tensors(seed), {"num_examples": "1", key: value})
        bucket.put(f"{PREFIX}{name}.safetensors", body)
    run(make_round(bucket, spec=spec(updates_minCount=2, updates_maxCount=2)), platform)
    whole = Manifest(document(bucket))
    assert "'27182'" in dict(whole.warnings)["ConfigMismatch"]

    body = Views(whole, PREFIX).to_json("north")

    cache = ManifestCache()
    cache._manifests[bucket.name, OUTPUT] = Manifest.from_json(body)
    [(code, message)] = cache.warnings("north")
    assert code == "ConfigMismatch"
    assert "this site" in message
    assert "27182" not in message
    assert b"south" not in body


def test_round_without_such_a_warning_stores_nothing(bucket, platform):
    upload_alphas(bucket, dict.fromkeys(ALPHAS, "8"))
    run(make_round(bucket, spec=spec(updates_minCount=4, updates_maxCount=4)), platform)
    assert "warned" not in document(bucket)
