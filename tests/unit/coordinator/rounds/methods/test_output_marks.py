"""An output says whether it is perturbed, and keeps the ties that no single site decides."""

import pytest
import safetensors.numpy
from support.role_models import BASE, NOISE, aggregate, changes, model
from support.round_kit import OUTPUT, PREFIX
from support.secure_sites import metadata_of

from gradsharding.formats.metadata.content import CONTENT, PERTURBED

TIE = {"head.weight": "tail.weight"}
NOTE = {"largest_step_on_ward_7": "tail.weight"}
PATCHED = {
    "aggregation": {"base": {"key": BASE}},
    "updates_content": "Deltas",
    "output_patch": "Int8",
    "output_statePrefix": "state/",
}


@pytest.mark.parametrize(
    ("fields", "mark"), [(changes(), None), (changes(**NOISE), "noise"), (PATCHED, "compression")]
)
def test_output_with_noise_or_compression_says_so(bucket, platform, fields, mark):
    bucket.put(BASE, safetensors.numpy.save(model(0, packed=False)))
    is_delta = fields is PATCHED
    marks = {"num_examples": "1", CONTENT: "Deltas" if is_delta else "Weights"}
    for seed in range(1, 8):
        body = safetensors.numpy.save(model(seed, is_delta, packed=False), marks)
        bucket.put(f"{PREFIX}{seed}.safetensors", body)
    aggregate(bucket, platform, **fields)
    assert metadata_of(bucket.get(OUTPUT)).get(PERTURBED) == mark


@pytest.mark.parametrize(
    ("of_model", "of_updates", "kept"),
    [
        ({}, [TIE, TIE | NOTE, TIE], TIE),
        (TIE, [{}, NOTE, {}], TIE),
        ({}, [TIE, TIE, {}], {}),
        ({}, [NOTE], {}),
    ],
    ids=["every update", "the model", "some updates", "a lone site's note"],
)
def test_ties_of_an_output_with_noise(bucket, platform, of_model, of_updates, kept):
    bucket.put(BASE, safetensors.numpy.save(model(0), of_model))
    for seed, metadata in enumerate(of_updates, 1):
        bucket.put(f"{PREFIX}{seed}.safetensors", safetensors.numpy.save(model(seed), metadata))
    aggregate(bucket, platform, **changes(**NOISE) | {"updates_minCount": 1})
    metadata = metadata_of(bucket.get(OUTPUT))
    assert {key: metadata[key] for key in TIE | NOTE if key in metadata} == kept
