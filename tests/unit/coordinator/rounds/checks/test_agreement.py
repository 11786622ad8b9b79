"""Updates with equal shapes but another meaning: deltas, another config or another model."""

import io
import json

import numpy as np
import pytest
from support.adapters import kohya_adapter
from support.memory_store import MemoryStore
from support.round_kit import OUTPUT, PREFIX, checkpoint, document, spec, tensors
from support.small_updates import accepted, aggregate, collect, put, reasons, warned, weights

from gradsharding._coordinator.rounds.collection.collect import Collector
from gradsharding._coordinator.rounds.collection.propose import quorum_failure
from gradsharding._shared.documents.keys import MANIFEST_SUFFIX
from gradsharding._tools.verification.verify import verify
from gradsharding.errors.reason import Reason
from gradsharding.formats import safetensors
from gradsharding.formats.metadata.content import CONTENT
from gradsharding.formats.metadata.preparation import (
    BASE_VOCABULARY,
    COUNT_UNIT,
    VOCABULARY,
    labels_mark,
)
from gradsharding.formats.model_config import CONFIG, encoded, meaning_of

MODEL = {"key": "start.safetensors"}
ONES = np.ones(2, "f4")


def put_all(bucket, *bodies):
    put(bucket, {f"{number}.safetensors": body for number, body in enumerate(bodies)})


def output_mark(bucket):
    body = bucket.get(OUTPUT)
    return safetensors.parse(body, len(body)).metadata.get(CONTENT)


def lora(alpha, **more):
    return json.dumps({"peft_type": "LORA", "r": 1, "lora_alpha": alpha, **more}).encode()


def adapter(value, alpha, **more):
    meaning = meaning_of({"adapter_config.json": lora(alpha, **more)})
    return weights(value, metadata={CONFIG: encoded(meaning)})


@pytest.mark.parametrize(
    ("content", "right", "wrong"),
    [("Weights", 11, weights(1, "Deltas")), ("Deltas", 1, weights(11, "Weights"))],
    ids=["weights", "deltas"],
)
def test_base_rejects_other_content(bucket, platform, content, right, wrong):
    bucket.put(MODEL["key"], weights(10))
    put_all(bucket, weights(right), weights(right, content), wrong)
    step = {"aggregation": {"method": "FedAvgM", "base": MODEL}, "output_statePrefix": "state/"}
    assert aggregate(bucket, platform, updates_content=content, **step) == 11
    (rejected,) = document(bucket)["rejected"]
    assert "spec.updates.content" in rejected["reason"]
    assert output_mark(bucket) is None


@pytest.mark.parametrize(
    ("marks", "content", "rejected", "codes"),
    [
        (["Weights", "Weights", "Deltas"], "Weights", [2], []),
        (["Deltas", "Deltas", "Weights"], "Weights", [2], []),
        (["Deltas", "Weights", None], "Weights", [0], []),
        (["Weights", "Weights", "Deltas"], "Deltas", [0, 1], []),
        (["Deltas", None, None], "Weights", [], ["MixedContent"]),
        (["Deltas", None, None], "Deltas", [], []),
        (["Weights", None], "Weights", [], []),
        (["weights", None], "Weights", [0], []),
    ],
)
def test_content_vote(bucket, marks, content, rejected, codes):
    put_all(bucket, *(weights(1, mark) for mark in marks))
    found = collect(bucket, updates_content=content)
    assert list(reasons(found)) == [f"{number}.safetensors" for number in rejected]
    assert list(warned(found)) == codes


@pytest.mark.parametrize("mark", ["Deltas", None])
def test_mean_of_deltas_keeps_mark(bucket, platform, mark):
    put_all(bucket, weights(1, mark), weights(3, mark))
    assert aggregate(bucket, platform) == 2
    assert output_mark(bucket) == mark


@pytest.mark.parametrize(
    ("marked", "content", "mark"),
    [(1, "Weights", None), (2, "Weights", "Deltas"), (1, "Deltas", "Deltas")],
)
def test_minority_cannot_mark_output(bucket, platform, marked, content, mark):
    put_all(bucket, *(weights(1, "Deltas" if number < marked else None) for number in range(3)))
    aggregate(bucket, platform, updates_content=content)
    assert output_mark(bucket) == mark


def test_marks_in_long_header(bucket):
    many = {f"layer{number}": ONES for number in range(1500)}
    put_all(bucket, weights(0, "Weights", {CONFIG: '{"r":1}'}, **many))
    (one,) = collect(bucket).accepted
    assert (one.update.content, one.update.config) == ("Weights", '{"r":1}')


def test_delta_is_rejected_if_only_it_has_integers(bucket):
    put_all(bucket, weights(1), weights(1), weights(0, "Deltas", w=ONES, steps=np.array([7])))
    ((key, reason),) = reasons(collect(bucket)).items()
    assert (key, "'steps'" in reason) == ("2.safetensors", True)


def test_stored_round_that_dropped_integers_still_verifies(bucket, platform):
    put_all(bucket, weights(1), weights(3, "Deltas"))
    assert aggregate(bucket, platform) == 2
    # Up to 0.11.0, this update gave the same output, and a warning.
    manifest = document(bucket)
    used = manifest["participants"][1]
    bucket.put(used["key"], weights(0, "Deltas", w=3 * ONES, steps=np.array([7])))
    used["etag"] = bucket.stat(used["key"]).etag
    manifest["warnings"] = [{"code": "TensorsLeftOut", "message": "the output omits 'steps'"}]
    bucket.put(OUTPUT + MANIFEST_SUFFIX, json.dumps(manifest).encode())
    assert verify(bucket, bucket, OUTPUT).difference is None


def test_integers_stay_if_most_updates_have_them(bucket):
    both = {"w": ONES, "steps": np.array([7])}
    put_all(bucket, weights(1), weights(0, "Deltas", **both), weights(0, **both))
    assert list(reasons(collect(bucket))) == ["0.safetensors"]


def test_quantized_codes_are_never_dropped(bucket):
    """The unmarked delta holds a difference of scales, and the marked ones hold their values."""
    marked = weights(0, "Deltas", w=ONES, scales=ONES, qweight=np.ones(2, "i4"))
    put_all(bucket, weights(0, w=ONES, scales=0 * ONES), marked, marked)
    assert list(reasons(collect(bucket))) == ["0.safetensors"]


def test_mean_of_deltas_may_follow_another(bucket, platform):
    bucket.put(MODEL["key"], weights(2, "Deltas"))
    put_all(bucket, weights(1, "Deltas"), weights(3, "Deltas"), weights(11, "Weights"))
    assert aggregate(bucket, platform, updates_model=MODEL) == 2
    assert output_mark(bucket) == "Deltas"


def test_model_rejects_unrelated_majority_and_deltas(bucket, platform):
    bucket.put(MODEL["key"], weights(10))
    loss = weights(0, loss=ONES)
    put_all(bucket, loss, loss, loss, weights(1, "Deltas"), weights(11), weights(13))
    found = collect(bucket, updates_model=MODEL)
    assert "'loss'" in reasons(found)["0.safetensors"]
    assert "as_delta" in reasons(found)["3.safetensors"]
    assert not found.warnings
    assert aggregate(bucket, platform, updates_model=MODEL) == 12


@pytest.mark.parametrize(
    ("update", "changes", "named"),
    [
        ({"w": ONES}, {}, "'head'"),
        ({"w": ONES, "head": np.ones(3, "f4")}, {}, "'head'"),
        ({"w": ONES, "head": ONES, "new": ONES}, {}, None),
        ({"w": ONES}, {"updates_tensors": {"include": ["w"]}}, None),
    ],
)
def test_model_mismatch_warning(bucket, update, changes, named):
    bucket.put(MODEL["key"], weights(0, w=ONES, head=ONES))
    put_all(bucket, weights(0, **update))
    found = collect(bucket, updates_model=MODEL, **changes)
    assert len(found.accepted) == 1
    assert named in warned(found)["ModelMismatch"] if named else not found.warnings


@pytest.mark.parametrize("model", [None, b"not a model"])
def test_unreadable_model_is_not_compared(bucket, model):
    if model:
        bucket.put(MODEL["key"], model)
    put_all(bucket, weights(1))
    assert len(collect(bucket, updates_model=MODEL).accepted) == 1


def test_npy_update_is_not_compared_by_name(bucket):
    bucket.put(MODEL["key"], weights(1))
    file = io.BytesIO()
    np.save(file, ONES)
    put(bucket, {"a.npy": file.getvalue()})
    assert accepted(collect(bucket, updates_model=MODEL, aggregation_weighting="Uniform"))


def test_model_is_read_from_output_bucket():
    with MemoryStore() as store:
        updates, output = store.bucket("federation"), store.bucket("models")
        output.put(MODEL["key"], weights(1))
        put_all(updates, weights(0, loss=ONES))
        round_ = spec(updates_model=MODEL, output_bucket="models")
        assert Collector.of(updates, round_, output=output).collect().rejected


def test_config_minority_is_rejected(bucket, platform):
    put_all(bucket, adapter(4, alpha=1), adapter(1, alpha=4), weights(4))
    put(bucket, {"c/adapter_model.safetensors": weights(4), "c/adapter_config.json": lora(1.0)})
    assert aggregate(bucket, platform) == 4
    (rejected,) = document(bucket)["rejected"]
    assert "'lora_alpha' is 4 instead of 1" in rejected["reason"]


def test_config_tie_fails_round(bucket):
    put_all(bucket, adapter(4, alpha=1), adapter(1, alpha=4))
    found = collect(bucket)
    assert ["lora_alpha" in reason for reason in reasons(found).values()] == [True, True]
    failure = quorum_failure(spec(), found)
    assert failure.reason == Reason.LAYOUTS_DISAGREE
    assert "lora_alpha" in str(failure)


def test_config_tie_spares_updates_without_config(bucket):
    put_all(bucket, adapter(4, alpha=1), adapter(1, alpha=4), weights(1))
    assert accepted(collect(bucket)) == ["2.safetensors"]


def test_outvoted_update_causes_no_tie(bucket):
    put_all(bucket, adapter(1, 1), adapter(1, 1, scaling=1), adapter(1, 4, scaling=2))
    assert list(reasons(collect(bucket))) == ["2.safetensors"]


def test_outvoted_update_breaks_tie(bucket):
    put_all(bucket, adapter(1, 1), adapter(1, 1), adapter(1, 4), adapter(1, 4, use_rslora=True))
    found = collect(bucket)
    assert accepted(found) == ["0.safetensors", "1.safetensors"]
    assert "'lora_alpha' is 4 instead of 1" in reasons(found)["2.safetensors"]


def test_config_is_read_once_per_version():
    requests = []
    with MemoryStore(after=lambda op, key: requests.append((op, key))) as store:
        bucket = store.bucket("federation")
        put_all(bucket, adapter(1, alpha=1), adapter(1, alpha=1))
        put(bucket, checkpoint_in("c", {"w": ONES}) | {"config.json": b"unrelated"})
        collector = Collector.of(bucket, spec())
        assert len(collector.collect().accepted) == 3
        for config, count in ((lora(4), 2), (lora(1), 3), (b"{", 2)):
            put(bucket, {"c/adapter_config.json": config})
            assert len(collector.collect().accepted) == count
            requests.clear()
            collector.collect()
            assert requests == [("list", PREFIX)]


def checkpoint_in(folder, values, files=1):
    return {f"{folder}/{name}": body for name, body in checkpoint(values, files=files).items()}


def test_config_in_index(bucket):
    for folder, rank in (("a", 1), ("b", 1), ("c", 2)):
        files = checkpoint_in(folder, tensors(0), files=3)
        key = f"{folder}/model.safetensors.index.json"
        index = json.loads(files[key])
        index["metadata"][CONFIG] = encoded({"r": rank})
        put(bucket, files | {key: json.dumps(index).encode()})
    assert "'r' is 2" in reasons(collect(bucket))["c/model.safetensors.index.json"]


def test_series_config_overrules_the_majority(bucket, platform):
    bucket.put("start/adapter_config.json", lora(1))
    put_all(bucket, adapter(2, alpha=1), adapter(9, alpha=4), adapter(9, alpha=4))
    assert aggregate(bucket, platform, output_configFrom="start/", updates_minCount=1) == 2
    rejected = document(bucket)["rejected"]
    assert ["'lora_alpha' is 4 instead of 1" in row["reason"] for row in rejected] == [True, True]


def classifier(labels):
    return json.dumps({"id2label": dict(enumerate(labels))}).encode()


def in_folder(labels):
    return weights(1, metadata={CONFIG: encoded(meaning_of({"config.json": classifier(labels)}))})


def saved(labels):
    return weights(1, metadata=labels_mark(dict(enumerate(labels))))


@pytest.mark.parametrize("count", [2, 1000])
@pytest.mark.parametrize("update", [in_folder, saved])
def test_series_config_decides_the_order_of_labels(bucket, update, count):
    labels = [f"class {number}" for number in range(count)]
    bucket.put("start/config.json", classifier(labels))
    put_all(bucket, update(labels[::-1]), update(labels[::-1]), update(labels))
    assert accepted(collect(bucket, output_configFrom="start/")) == ["2.safetensors"]


def test_series_config_decides_on_other_labels_only_if_a_site_has_kept_them(bucket):
    bucket.put("start/config.json", classifier("ab"))
    put_all(bucket, in_folder("xy"), in_folder("xy"))
    found = collect(bucket, output_configFrom="start/")
    assert (len(found.accepted), list(warned(found))) == (2, ["ConfigMismatch"])
    put(bucket, {"kept.safetensors": in_folder("ab")})
    assert accepted(collect(bucket, output_configFrom="start/")) == ["kept.safetensors"]


PACKED = "packed sequences of {} tokens"


@pytest.mark.parametrize(
    ("key", "marks", "changes", "rejected"),
    [
        (BASE_VOCABULARY, ["a", "a", "b"], {}, [2]),
        (BASE_VOCABULARY, ["a", "b", "c"], {}, []),
        (BASE_VOCABULARY, ["a", "b", None], {}, []),
        (VOCABULARY, ["a", "a", "with a padding token"], {}, []),
        (COUNT_UNIT, ["texts", PACKED.format(64), "texts"], {}, [1]),
        (COUNT_UNIT, ["texts", PACKED.format(64)], {}, []),
        (COUNT_UNIT, [PACKED.format(length) for length in (64, 64, 128)], {}, []),
        (COUNT_UNIT, ["texts", "packed", "texts"], {"aggregation_weighting": "Uniform"}, []),
    ],
)
def test_only_a_minority_with_another_vocabulary_or_unit_is_rejected(
    bucket, key, marks, changes, rejected
):
    put_all(bucket, *(weights(1, metadata={key: mark} if mark else {}) for mark in marks))
    found = collect(bucket, **changes)
    assert list(reasons(found)) == [f"{number}.safetensors" for number in rejected]


def test_minority_with_another_alpha_tensor_is_rejected(bucket):
    put_all(bucket, *(weights(0, **kohya_adapter([alpha])) for alpha in (16, 4, 16.01)))
    assert list(reasons(collect(bucket))) == ["1.safetensors"]


def matrix(rows):
    return np.ones((rows, 8), "f4")


WHOLE = {"body.weight": matrix(6), "pooler.weight": matrix(2), "head.weight": matrix(1)}
TIED = {name: matrix(9) for name in ("shared.weight", "embed_tokens.weight", "lm_head.weight")}


@pytest.mark.parametrize(
    ("model", "names", "changes", "is_rejected"),
    [
        (WHOLE, ["head.weight"], {}, True),
        (WHOLE, ["head.weight"], {"updates_tensors": {"include": ["head.*"]}}, False),
        (WHOLE, ["head.weight"], {"updates_content": "Deltas"}, False),
        (WHOLE, ["body.weight"], {}, False),
        (WHOLE, ["head.weight", "renamed.weight"], {}, False),
        (TIED, ["shared.weight"], {}, False),
    ],
)
def test_update_that_lacks_most_of_the_model(bucket, model, names, changes, is_rejected):
    bucket.put(MODEL["key"], weights(0, **model))
    put_all(bucket, weights(0, **{name: model.get(name, ONES) for name in names}))
    found = collect(bucket, updates_model=MODEL, **changes)
    assert ["'body.weight'" in reason for reason in reasons(found).values()] == [True] * is_rejected


def test_rejection_names_the_copy_of_a_tied_tensor(bucket):
    once = weights(0, **{"wte.weight": matrix(9)})
    twice = weights(0, **dict.fromkeys(["wte.weight", "lm_head.weight"], matrix(9)))
    put_all(bucket, once, once, twice)
    assert "'lm_head.weight' seems to be a copy" in reasons(collect(bucket))["2.safetensors"]
