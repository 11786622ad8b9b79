"""A site corrects what loading the round's model has lost, and notices missing training."""

import numpy as np
import pytest
import safetensors.numpy
from support.adapters import ADAPTER, diffusers_metadata
from support.memory_store import MemoryStore
from support.stepped_series import POINTER, SteppedSeries, model_key, noise, update_key
from support.sweeps import soak

from gradsharding._shared.transfer_sizes import MAX_PUT_BYTES
from gradsharding._site.federation.local_update import local_update
from gradsharding._site.federation.transfers.restored import restored_weights
from gradsharding._site.model_files import floats
from gradsharding._site.model_files.compressing import DeltaRules
from gradsharding._site.model_files.locating import locate
from gradsharding._site.model_files.masking import pair_tensors
from gradsharding._site.model_files.overlay import overlay
from gradsharding._site.model_files.reading import stored_tensors
from gradsharding._site.model_files.writing import TensorToWrite, write_update
from gradsharding._site.transport.sources.shards import OpenFiles
from gradsharding._tools.verification.verify import verify
from gradsharding.api.series import parse_series
from gradsharding.client import Federation, UrlAccess
from gradsharding.errors import UpdateError
from gradsharding.numpy import save_update

INITIAL = {
    "frozen": np.concatenate([noise(1), noise(2)[:7]]),  # more than one tile
    "head": np.ones(4, np.float32),
    "mtp.fc.weight": noise(3)[:16],
    "norm.running_var": np.ones(4, np.float32),
}
each_transfer = pytest.mark.parametrize("compression", [None, "Int8"])


@pytest.fixture
def start(tmp_path):
    with MemoryStore() as store:

        def start_series(compression=None, initial=INITIAL, metadata=None, **updates):
            series = SteppedSeries(store.bucket("federation"), tmp_path, updates=updates)
            spec = series.resource["spec"]
            spec["template"]["aggregation"] = {"method": "FedAdam"}
            # Otherwise the first round would ask whether "frozen" and "head" are buffers.
            spec["template"]["aggregation"]["buffers"] = ["norm.running_var"]
            spec["template"]["output"]["statePrefix"] = "{round}/state/"
            spec["compression"] = compression
            series.spec = parse_series(series.resource)
            series.bucket.put(model_key(0), safetensors.numpy.save(initial, metadata))
            series.publish()
            return series

        yield start_series


def loaded(series, client, dtype=np.float16):
    series.download(client)
    tensors = safetensors.numpy.load_file(series.model)
    return {name: values.astype(dtype) for name, values in tensors.items()}


def stored(series, key):
    return safetensors.numpy.load(series.bucket.get(key))


def in_memory(tensors, _folder):
    return tensors


def as_file(tensors, folder):
    safetensors.numpy.save_file(tensors, folder / "update.safetensors")
    return folder / "update.safetensors"


def as_npz(tensors, folder):
    np.savez(folder / "update.npz", **tensors)
    return folder / "update.npz"


@each_transfer
@pytest.mark.parametrize("save", [in_memory, as_file, as_npz])
def test_frozen_and_skipped_tensors_stay_exact_under_fedadam(start, tmp_path, compression, save):
    series = start(compression)
    client = series.client()
    for number in (1, 2):
        tensors = loaded(series, client)
        tensors["head"] += 1
        del tensors["mtp.fc.weight"]
        client.upload(save(tensors, tmp_path), num_examples=3, metrics={"loss": 1})
        assert "warnings" not in series.close(others=0)
        assert verify(series.bucket, series.bucket, model_key(number)).difference is None
    final = stored(series, model_key(2))
    assert np.array_equal(final["frozen"], INITIAL["frozen"])
    assert np.array_equal(final["mtp.fc.weight"], INITIAL["mtp.fc.weight"])
    assert (final["head"] > 1).all()
    assert series.messages == []


@each_transfer
def test_counter_that_a_frozen_batch_norm_lacks_is_carried(start, compression):
    series = start(compression, INITIAL | {"norm.num_batches_tracked": np.array(7)})
    client = series.client()
    series.download(client)
    client.upload(INITIAL | {"head": INITIAL["head"] + 1}, num_examples=1)
    series.close(others=0)
    assert stored(series, model_key(1))["norm.num_batches_tracked"] == 7


@each_transfer
def test_adapter_config_of_the_initial_model_reaches_every_output(start, compression):
    series = start(compression, metadata=diffusers_metadata())
    client = series.client()
    for number in (1, 2):
        tensors = loaded(series, client, np.float32)
        client.upload(tensors | {"head": tensors["head"] + 1}, num_examples=1)
        series.close(others=0)
        assert ADAPTER.encode() in series.bucket.get(model_key(number))


def test_corrected_weight_takes_the_step_but_rounds_to_the_trainers_value(tmp_path):
    base = np.array([1 + 2**-12, 1 - 2**-13, 1 + 2**-12, -1e9, -np.inf, 1], np.float32)
    trained = np.array([1.5, 2**-14, 0, -np.inf, -np.inf, np.nan], np.float16)
    tensors = stored_tensors(locate(as_file({"w": base}, tmp_path)).headers)
    with local_update({"w": trained}) as local, OpenFiles() as opened:
        content = restored_weights(local, tensors, lambda _name: True, opened)
        body = b"".join(content.blocks(0, content.size, 7))  # a part may end inside a value
    expected = [1.5 + 2**-12, 2**-14, 0, -1e9, -np.inf, np.nan]
    np.testing.assert_array_equal(safetensors.numpy.load(body)["w"], expected)


def test_bf16_weights_are_corrected_at_ties_too(tmp_path):
    special = np.array([1 + 2**-12, 1 + 2**-8, 1 + 3 * 2**-8, -3.4e38, np.inf], np.float32)
    base = np.concatenate([special, INITIAL["frozen"].ravel()])
    expected = base.astype(np.float64)
    expected[0] += 0.5
    trained = TensorToWrite("w", "BF16", base.shape, [floats.encoded(expected, "BF16")])
    update = write_update(tmp_path / "trained.safetensors", [trained], 1)
    tensors = stored_tensors(locate(as_file({"w": base}, tmp_path)).headers)
    with local_update(update) as local, OpenFiles() as opened:
        content = restored_weights(local, tensors, lambda _name: True, opened)
        body = content.read(0, content.size)
    np.testing.assert_array_equal(safetensors.numpy.load(body)["w"], expected)


def test_shards_with_local_tensors_inserted_still_serve_as_the_base(start, tmp_path):
    series = start(tensors={"exclude": ["norm.*"]})
    client = series.client()
    done = client.download(tmp_path / "shards", shard_size=10_000)
    local = as_file({"norm.running_var": np.zeros(4, np.float16)}, tmp_path)
    overlay(done.path / done.files[-1], stored_tensors(locate(local).headers))
    tensors = {name: values.astype(np.float16) for name, values in INITIAL.items()}
    client.upload(tensors, num_examples=1)
    sent = stored(series, update_key(1))
    assert np.array_equal(sent["frozen"], INITIAL["frozen"])
    assert "norm.running_var" not in sent


@pytest.mark.parametrize("updates", [{}, {"tensors": {"exclude": ["norm.*"]}}])
def test_round_warns_if_the_trainer_has_overwritten_the_base(start, updates):
    series = start(**updates)
    client = series.client()
    tensors = loaded(series, client)
    tensors["head"] += 1
    safetensors.numpy.save_file(tensors, series.model)
    client.upload(series.model, num_examples=1)
    assert series.messages == []  # it equals the file, but not the model
    assert [warning["code"] for warning in series.close(others=0)["warnings"]] == ["RoundedWeights"]
    assert verify(series.bucket, series.bucket, model_key(1)).difference is None


@each_transfer
def test_weights_that_were_widened_after_training_are_reported(start, compression):
    series = start(compression)
    client = series.client()
    tensors = {name: values.astype(np.float32) for name, values in loaded(series, client).items()}
    client.upload(tensors, num_examples=1)
    (message,) = series.messages
    assert "rounded to F16" in message


@each_transfer
@pytest.mark.parametrize("dtype", [np.float16, soak(np.float32)])
def test_untrained_update_is_reported_once(start, compression, dtype):
    series = start(compression)
    client = series.client()
    counts = []
    for step in (1, 0, 0):
        tensors = loaded(series, client, dtype)
        tensors["frozen"][-1, -1] += step
        tensors["norm.running_var"] += 1
        client.upload(tensors, num_examples=1)
        series.close(others=0)
        counts.append(len(series.messages))
    assert counts == [0, 1, 1]
    assert "same weights" in series.messages[0]


@pytest.mark.parametrize("encoding", [None, "int8"])
def test_delta_of_zeros_is_reported(start, tmp_path, encoding):
    series = start("Int8")
    client = series.client()
    tensors = loaded(series, client, np.float32)
    file = tmp_path / "delta.safetensors"
    save_update(tensors, file, num_examples=1, as_delta=series.model, encoding=encoding)
    client.upload(file)
    assert "same weights" in series.messages[0]


def test_skipped_tensor_of_a_trainers_delta_is_unchanged(start, tmp_path):
    series = start("Int8")
    client = series.client()
    tensors = loaded(series, client, np.float32)
    del tensors["mtp.fc.weight"]
    file = tmp_path / "delta.safetensors"
    save_update(tensors, file, num_examples=1, as_delta=series.model)
    client.upload(file)
    series.close(others=0)
    assert np.array_equal(stored(series, model_key(1))["mtp.fc.weight"], INITIAL["mtp.fc.weight"])
    paired = pair_tensors(file, series.model, DeltaRules(None))
    (carried,) = [tensor for tensor in paired if not tensor.is_delta]
    assert carried.masked.name == "mtp.fc.weight"
    assert carried.values == carried.base


@each_transfer
def test_missing_tensor_that_may_be_trained_is_still_rejected(start, compression):
    biases = {"h.attn.bias": np.ones((1, 1, 2, 2), "f4"), "pool.attn.bias": np.ones(2, "f4")}
    series = start(compression, INITIAL | biases)
    client = series.client()
    series.download(client)
    with pytest.raises(UpdateError, match=r"missing 1 of 6 tensors: .pool\.attn\.bias"):
        client.upload(INITIAL, num_examples=1)


class SmallUrls(UrlAccess):
    """Scales sizes, so that a single PUT holds three quarters of the model."""

    def cut(self, key, size, part_bytes):
        limit = INITIAL["frozen"].nbytes * 3 // 4
        super().cut(key, size * MAX_PUT_BYTES // limit, part_bytes)
        return super().cut(key, size, part_bytes)


def test_urls_that_were_sized_for_narrow_weights_still_take_them(start):
    series = start()
    access = SmallUrls(series.urls(), series.bucket.name)
    client = Federation(access, POINTER, client="a", state_dir=series.state)
    tensors = loaded(series, client)
    tensors["head"] += 1
    client.upload(tensors, num_examples=1)
    assert stored(series, update_key(1))["frozen"].dtype == np.float16
    (message,) = series.messages
    assert "--up-to" in message


def test_excluded_entry_is_not_read_and_does_not_prevent_the_correction(start):
    series = start(tensors={"exclude": ["local.*"]})
    client = series.client()
    tensors = loaded(series, client) | {"local.labels": np.array(["cat", "dog"])}
    client.upload(tensors, num_examples=1)
    assert np.array_equal(stored(series, update_key(1))["frozen"], INITIAL["frozen"])
