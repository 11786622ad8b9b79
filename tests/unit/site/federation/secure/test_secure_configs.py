"""A secure site compares its config with the model's, because the round sees only masks."""

import json

import numpy as np
import pytest
import safetensors.numpy
from support.secure_sites import BASE, STEPS, trained

from gradsharding._shared.secure.phases import Phase
from gradsharding.errors import ModelWarning, UpdateError
from gradsharding.formats.metadata.preparation import HEAD, labels_mark

ADAPTER = "adapter_config.json"
CONFIG = "config.json"
PETS = {"0": "cat", "1": "dog"}
SWAPPED = {"0": "dog", "1": "cat"}


def lora(alpha):
    return {"peft_type": "LORA", "r": 8, "lora_alpha": alpha}


def start_with(board, files, metadata=None):
    board.model = board.put_model("0", BASE, metadata=metadata)
    for name, config in files.items():
        board.bucket.put(f"0/{name}", json.dumps(config).encode())
    board.config = tuple(files)
    board.start(1)
    for name in STEPS:
        board.fetch(name)


def save(board, name, files, metadata=None):
    folder = board.folder / f"trained-{name}"
    folder.mkdir(exist_ok=True)
    weights = "adapter_model.safetensors" if ADAPTER in files else "model.safetensors"
    safetensors.numpy.save_file(trained(name), folder / weights, metadata)
    for file, config in files.items():
        (folder / file).write_text(json.dumps(config))
    return folder


def finish(board, **folders):
    """Run the round, and check its mean. The other sites upload plain tensors."""
    for name in STEPS:
        board.upload(name, folders.get(name))
    board.run()
    expected = np.average(list(STEPS.values()), weights=[1, 3, 1, 1])
    np.testing.assert_allclose(board.mean(), expected, atol=1e-7, rtol=0)
    return {name: upload.result(30).warnings for name, upload in board.uploads.items()}


@pytest.mark.parametrize(
    ("right", "wrong", "difference"),
    [
        ({ADAPTER: lora(16)}, {ADAPTER: lora(2)}, "'lora_alpha' is 2 instead of 16"),
        ({CONFIG: {"id2label": PETS}}, {CONFIG: {"id2label": SWAPPED}}, "dog, cat.*cat, dog"),
    ],
    ids=["adapter", "labels"],
)
def test_other_config_is_refused_and_can_be_corrected_in_the_round(board, right, wrong, difference):
    start_with(board, right)
    with pytest.raises(UpdateError, match=difference):
        board.upload("a", save(board, "a", wrong)).result(5)
    assert board.stored(Phase.UPDATE, "a") is None
    finish(board, a=save(board, "a", right))


def test_model_without_config_files_is_compared_by_its_header(board):
    start_with(board, {}, labels_mark(PETS))
    with pytest.raises(UpdateError, match="id2label order"):
        board.upload("a", save(board, "a", {}, labels_mark(SWAPPED))).result(5)


def test_config_is_not_read_from_the_bucket_again(board):
    start_with(board, {ADAPTER: lora(16)})
    board.bucket.put(f"0/{ADAPTER}", json.dumps(lora(2)).encode())
    with pytest.raises(UpdateError, match="2 instead of 16"):
        board.upload("a", save(board, "a", {ADAPTER: lora(2)})).result(5)


def test_head_for_other_labels_only_warns(board):
    start_with(board, {CONFIG: {"id2label": PETS}})
    folder = save(board, "a", {CONFIG: {"id2label": {"0": "ill", "1": "well"}}})
    with pytest.warns(ModelWarning, match="id2label"):
        found = finish(board, a=folder)
    assert [warning.code for warning in found["a"]] == ["ConfigMismatch"]


@pytest.mark.parametrize("has_files", [True, False], ids=["config files", "no config files"])
def test_honest_sites_give_the_mean(board, has_files):
    start_with(board, {ADAPTER: lora(16)} if has_files else {})
    newer_library = {ADAPTER: lora(16.0) | {"use_dora": False, "peft_version": "99"}}
    found = finish(board, a=save(board, "a", newer_library), b=save(board, "b", {}))
    assert not any(found.values())


def test_local_head_may_have_its_own_order_of_labels(board):
    start_with(board, {CONFIG: {"id2label": PETS}})
    marks = labels_mark(SWAPPED) | {HEAD: "frozen"}  # which the round does not include
    assert not any(finish(board, a=save(board, "a", {}, marks)).values())
