"""Cases for ``test_torch_conversion.py``. Usage: ``python torch_conversion_cases.py DIR ENDPOINT``."""

import argparse
import datetime
import errno
import json
import os
import re
import sys
import uuid
import warnings
import zipfile
from pathlib import Path
from unittest.mock import patch

import numpy as np
import safetensors.torch
import torch

from gradsharding._site.pytorch.checkpoint import write_state_dict
from gradsharding.client import Store, upload
from gradsharding.errors import ModelWarning, UpdateError
from gradsharding.torch import load_aggregate, save_update

STORE = Store(
    sys.argv[2], "conversion", os.environ["AWS_ACCESS_KEY_ID"], os.environ["AWS_SECRET_ACCESS_KEY"]
)
MODEL = torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.BatchNorm1d(4))
STATE = MODEL.state_dict()


def send(path):
    """Upload twice, and return the stored bytes and the warnings."""
    key = f"{uuid.uuid4().hex}/{path.name.partition('::')[0]}"
    with warnings.catch_warnings(record=True) as issued:
        warnings.simplefilter("always")
        done = upload(path, STORE, key, num_examples=7)
    assert [one.message for one in issued if one.category is ModelWarning] == list(done.warnings)
    assert upload(path, STORE, key, num_examples=7).bytes_sent == 0
    assert done.key.endswith(f"/{path.name.partition('.')[0]}.safetensors"), done.key
    return STORE.ask("read", "GET", done.key).body, done.warnings


def assert_state(body, state=STATE):
    torch.testing.assert_close(safetensors.torch.load(body), dict(state), rtol=0, atol=0)


def assert_rejected(path, pattern):
    message = None
    try:
        send(path)
    except UpdateError as error:
        message = str(error)
    assert re.search(pattern, message or ""), message


def saved(value, path, **options):
    torch.save(value, path, **options)
    return path


def case_every_suffix_equals_save_update(folder):
    expected = save_update(STATE, folder / "a.safetensors", num_examples=7).read_bytes()
    for suffix in (".pt", ".pth", ".bin", ".ckpt", ".pth.tar"):
        assert send(saved(STATE, folder / f"a{suffix}")) == (expected, ())
    assert_state(expected)


def case_file_system_without_mapping(folder):
    path = saved(STATE, folder / "a.pt")
    with (
        patch("mmap.mmap", side_effect=OSError(errno.ENODEV, "No such device")),
        patch("torch.UntypedStorage.from_file", side_effect=RuntimeError("unable to mmap")),
    ):
        assert_state(send(path)[0])


def case_legacy_format(folder):
    path = saved(STATE, folder / "a.pt", _use_new_zipfile_serialization=False)
    if torch.__version__ >= "2.16":
        assert_rejected(path, "before PyTorch 1.6.*weights_only=False")
        torch.save(torch.load(path, weights_only=False), path)
    assert_state(send(path)[0])


def case_views_and_bfloat16(folder):
    whole = torch.arange(12.0).reshape(3, 4)
    state = {"transposed": whole.T, "slice": whole[1, ::2], "narrow": whole.bfloat16()}
    assert_state(send(saved(state, folder / "a.pt"))[0], state)


def case_second_name_of_a_shared_layer_is_reported(folder):
    state = torch.nn.Sequential(MODEL[0], MODEL[0]).state_dict()
    _, (warning,) = send(saved(state, folder / "shared.pth"))
    assert warning.code == "TensorsLeftOut"
    assert "'1.weight'" in warning.message
    assert "load_aggregate" in warning.message
    (folder / "config.json").write_text("{}")  # from which transformers restores the tie
    assert not send(saved(state, folder / "pytorch_model.bin"))[1]


def case_state_dict_regains_its_tied_names_and_dtypes(folder):
    state = torch.nn.Sequential(MODEL[0], MODEL[0]).state_dict()
    state |= {
        "narrow": torch.ones(2).bfloat16(),
        "count": torch.tensor(3),
        "none": torch.ones(0, 2),
    }
    (folder / "stored.safetensors").write_bytes(send(saved(state, folder / "tied.pt"))[0])
    write_state_dict(folder / "stored.safetensors", folder / "restored.pt")
    restored = torch.load(folder / "restored.pt", weights_only=True)
    torch.testing.assert_close(restored, dict(state), rtol=0, atol=0)


def case_deltas_are_not_written_as_a_state_dict(folder):
    model = torch.nn.Linear(2, 2)
    base = save_update(model, folder / "base.safetensors", num_examples=1)
    deltas = save_update(model, folder / "d.safetensors", num_examples=1, as_delta=base)
    message = ""
    try:
        write_state_dict(deltas, folder / "model.pt")
    except UpdateError as error:
        message = str(error)
    assert "as_delta=True" in message
    load_aggregate(model, deltas, as_delta=True)
    assert not (folder / "model.pt").exists()


def case_bare_tensor(folder):
    assert_state(send(saved(torch.ones(2), folder / "a.pt"))[0], {"array": torch.ones(2)})


def case_nested_weights(folder):
    for name in ("state_dict", "model_state_dict", "model"):
        nested = {name: STATE, "epoch": 3, "loss": torch.tensor(0.5)}
        body, (warning,) = send(saved(nested, folder / "a.pt"))
        assert_state(body)
        assert (warning.code, "loss" in warning.message) == ("TensorsLeftOut", True)
        assert "exclude" not in warning.message


def case_lightning_checkpoint(folder):
    nested = {
        "pytorch-lightning_version": "2.5.0",
        "state_dict": STATE,
        "optimizer_states": [{"state": {0: {"exp_avg": torch.ones(4, 3)}}, "param_groups": []}],
        "callbacks": {"ModelCheckpoint": {"best_model_score": torch.tensor(0.1)}},
        "hyper_parameters": {"lr": 0.1},
    }
    body, (warning,) = send(saved(nested, folder / "last.ckpt"))
    assert_state(body)
    assert "optimizer_states" in warning.message


def case_inert_objects_are_tolerated(folder):
    before = set(torch.serialization.get_safe_globals())
    checkpoint = {
        "state_dict": STATE,
        "args": argparse.Namespace(lr=np.float32(0.1), output=folder, name=np.str_("a")),
        "metric": np.float64(0.5),
        "saved": datetime.datetime.now(datetime.UTC),
        "rng": np.random.RandomState(0).get_state(),
    }
    path = saved(checkpoint, folder / "a.pt")
    body, (warning,) = send(path)
    assert_state(body)
    assert "'metric'" in warning.message
    with zipfile.ZipFile(path) as new, zipfile.ZipFile(folder / "old.pt", "w") as old:
        for name in new.namelist():
            old.writestr(name, new.read(name).replace(b"numpy._core.", b"numpy.core."))  # NumPy 1
    assert_state(send(folder / "old.pt")[0])
    assert set(torch.serialization.get_safe_globals()) == before


def case_numpy_arrays_keep_their_values(folder):
    values = np.arange(6.0).reshape(2, 3)
    arrays = {"c": values, "fortran": np.asfortranarray(values), "big": values.astype(">f8")}
    body, found = send(saved(arrays, folder / "a.pt"))
    assert_state(body, dict.fromkeys(arrays, torch.from_numpy(values)))
    assert found == ()
    assert_rejected(saved({"w": np.array([{}], object)}, folder / "a.pt"), "pickled Python object")


def case_nested_state_dict_is_selected(folder):
    ema = {name: one + 1 for name, one in STATE.items()}
    optimizer = {"state": {0: {"exp_avg": torch.ones(4, 3)}}}
    checkpoint = {"state_dict": STATE, "state_dict_ema": ema, "optimizer": optimizer}
    path = saved(checkpoint, folder / "a.pt")
    body, (_, warning) = send(path)
    assert_state(body)
    assert "'state_dict', 'state_dict_ema' after" in warning.message
    body, found = send(folder / "a.pt::state_dict_ema")
    assert_state(body, ema)
    assert found == ()
    assert_rejected(folder / "a.pt::ema", "no state dict 'ema'.*'state_dict', 'state_dict_ema'")
    saved({"student": STATE, "ema": {"decay": 0.9, "module": ema}}, path)
    assert_rejected(path, "unclear.*'student', 'ema.module'")
    assert_state(send(folder / "a.pt::ema.module")[0], ema)
    saved({"model": STATE, "net": ema}, path)
    assert_rejected(path, "unclear.*'model', 'net'")


def case_adapter_folder_carries_its_config(folder):
    saved(STATE, folder / "adapter_model.bin")
    saved(MODEL, folder / "training_args.bin")
    (folder / "adapter_config.json").write_text('{"peft_type": "LORA", "lora_alpha": 32}')
    body, found = send(folder)
    assert_state(body)
    metadata = json.loads(body[8 : 8 + int.from_bytes(body[:8], "little")])["__metadata__"]
    assert (json.loads(metadata["gradsharding.config"])["lora_alpha"], found) == (32, ())


def case_sharded_folder(folder):
    files = {name: f"pytorch_model-0000{int(name[0]) + 1}-of-00002.bin" for name in STATE}
    for file in set(files.values()):
        saved({name: STATE[name] for name in STATE if files[name] == file}, folder / file)
    (folder / "pytorch_model.bin.index.json").write_text(json.dumps({"weight_map": files}))
    body, found = send(folder)
    assert_state(body)
    assert found == ()
    assert_rejected(folder / files["0.bias"], "one of several files")
    saved({"0.weight": STATE["0.weight"]}, folder / files["0.bias"])
    assert_rejected(folder, "disagree.*'0.bias'")
    (folder / files["0.bias"]).unlink()
    assert_rejected(folder, "00001-of-00002.bin.*missing")


def case_pickled_objects_are_not_loaded(folder):
    class CreatesFolder:
        def __reduce__(self):
            return os.mkdir, (str(folder / "created"),)

    assert_rejected(saved(MODEL, folder / "a.pt"), "Sequential.*state_dict")
    path = saved({"w": CreatesFolder()}, folder / "a.pt")
    assert_rejected(path, "pickled Python object")
    hidden = {"args": argparse.Namespace(hook=CreatesFolder()), "state_dict": STATE}
    assert_rejected(saved(hidden, path), "mkdir")
    legacy = saved(hidden, path, _use_new_zipfile_serialization=False)
    assert_rejected(legacy, "mkdir|before PyTorch 1.6")
    assert not (folder / "created").exists()


def case_invalid_checkpoints(folder):
    assert_rejected(saved([torch.ones(2)], folder / "a.pt"), "list")
    assert_rejected(saved({"teacher": STATE, "student": STATE}, folder / "a.pt"), "teacher")
    assert_rejected(saved({"epoch": 3}, folder / "a.pt"), "no tensors")
    path = saved(STATE, folder / "a.pt")
    path.write_bytes(path.read_bytes()[:-100])
    assert_rejected(path, "truncated")


if __name__ == "__main__":
    cases = {name: case for name, case in globals().items() if name.startswith("case_")}
    for name, case in cases.items():
        (Path(sys.argv[1]) / name).mkdir()
        case(Path(sys.argv[1]) / name)
    print(json.dumps(list(cases)))
