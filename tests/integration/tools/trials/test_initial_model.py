"""A trial keeps the order of its initial model, and refuses one whose means would be rounded."""

import numpy as np
import pytest
from safetensors.numpy import save_file

from gradsharding._site.model_files.locating import locate
from gradsharding._tools.session.resources import read_series
from gradsharding._tools.session.runtime import Runtime
from gradsharding._tools.trials.folder import TrialFolder
from gradsharding._tools.trials.trial_store import runtime_for, start_store
from gradsharding.client import load
from gradsharding.errors import ResourceError
from gradsharding.formats.metadata.loaders import ORDER
from gradsharding.numpy import save_update
from gradsharding.sdk import UsageError
from gradsharding.trials import TrialFailed, simulate

pytestmark = pytest.mark.server

INITIAL = {"weight": np.zeros(2), "scale": np.zeros(2), "bias": np.zeros(2)}


def by_position(weights, _site):
    steps = enumerate(weights.items())
    return {name: array + index for index, (name, array) in steps}, 1


def run(initial, directory, **options):
    options = {"sites": 1, "rounds": 2, "workers": 0, "resume": True} | options
    return simulate(initial, train=by_position, directory=directory, **options)


def first_values(path):
    return [(name, array[0]) for name, array in load(path).items()]


@pytest.mark.parametrize("options", [{}, {"compression": "Int8"}, {"exclude": ["scale"]}], ids=str)
def test_archive_keeps_its_order_in_the_final_model(tmp_path, options):
    np.savez(tmp_path / "initial.npz", **INITIAL)
    trial = run(tmp_path / "initial.npz", tmp_path / "trial", **options)
    model = (
        tmp_path / "trial/sites/site-0/model.safetensors" if "exclude" in options else trial.model
    )
    assert first_values(model) == [("weight", 0), ("scale", 2), ("bias", 4)]


def test_sorted_names_of_several_dtypes_need_the_mark_too(tmp_path):
    initial = {"bias": np.zeros(2, "f4"), "weight": np.zeros(2, "f8")}
    trial = run(initial, tmp_path)
    assert first_values(trial.model) == [("bias", 0), ("weight", 2)]


def test_arrays_keep_their_order_when_the_trial_resumes(tmp_path):
    run(INITIAL, tmp_path, rounds=1)
    trial = run(INITIAL, tmp_path)
    assert first_values(trial.model) == [("weight", 0), ("scale", 2), ("bias", 4)]


def start_without_an_order(file, directory):
    """Run the first round from a model that is stored as by releases up to 0.11.0."""
    save_update(dict(sorted(INITIAL.items())), file, num_examples=None)
    with pytest.raises(TrialFailed):
        simulate(file, train=lambda *_: 1 / 0, sites=1, rounds=1, workers=0, directory=directory)
    folder = TrialFolder(directory)
    series = read_series(folder.series)
    with start_store(folder, folder.read_record()) as store:
        bucket, _ = runtime_for(store, Runtime()).buckets(series.round(1, None))
        bucket.put(series.initial_model, file.read_bytes())
    trial = run(file, directory, rounds=1)
    assert ORDER not in locate(trial.model).metadata


def test_trial_that_stored_no_order_still_passes_it(tmp_path):
    start_without_an_order(tmp_path / "sorted.safetensors", tmp_path / "trial")
    trial = run(INITIAL, tmp_path / "trial")
    assert first_values(trial.model) == [("bias", 0 + 2), ("scale", 1 + 1), ("weight", 2 + 0)]


def test_saved_file_has_the_order_of_its_arrays_only_in_a_new_trial(tmp_path):
    file = tmp_path / "initial.safetensors"
    start_without_an_order(file, tmp_path / "older")
    save_update(INITIAL, file, num_examples=None)

    older = run(file, tmp_path / "older")
    new = run(file, tmp_path / "new")

    assert first_values(older.model) == [("bias", 0), ("scale", 2), ("weight", 4)]
    assert first_values(new.model) == [("weight", 0), ("scale", 2), ("bias", 4)]


def count(weights, site):
    counts = [[5, 0, 1], [5, 0, 1], [4, 1, 0]][site.index]
    return {"counts": np.array(counts, weights["counts"].dtype)}, 1


def test_mean_of_only_integers_is_refused_and_works_in_f64(tmp_path):
    job = {"train": count, "sites": 3, "rounds": 1, "workers": 0, "directory": tmp_path}
    with pytest.raises(ResourceError, match=r"'counts'.*F64"):
        simulate({"counts": np.zeros(3, np.int64)}, **job)
    trial = simulate({"counts": np.zeros(3)}, **job)
    assert 3 * load(trial.model)["counts"] == pytest.approx([14, 1, 2])


def test_integers_can_be_scored_without_rounds(tmp_path):
    initial = {"counts": np.ones(3, np.int64)}
    job = {"sites": 1, "rounds": 0, "workers": 0, "directory": tmp_path}
    trial = simulate(initial, test=lambda weights: {"sum": weights["counts"].sum()}, **job)
    assert [row["test_sum"] for row in trial.history] == [3]


def test_trial_that_stored_no_ties_resumes_with_a_model_that_has_them(tmp_path):
    save_update({"w": np.zeros(2)}, tmp_path / "old.safetensors", num_examples=None)
    marks = dict(locate(tmp_path / "old.safetensors").metadata)
    save_file({"w": np.zeros(2)}, tmp_path / "tied.safetensors", marks | {"alias": "w"})
    run(tmp_path / "old.safetensors", tmp_path / "trial", rounds=1)
    assert len(run(tmp_path / "tied.safetensors", tmp_path / "trial").history) == 2


def write_adapter(folder, name, config='{"num_layers": 1}'):
    folder.mkdir()
    save_file({"w": np.zeros(2)}, folder / name)
    (folder / "adapter_config.json").write_text(config)
    return folder


def test_trial_that_stored_an_mlx_adapter_under_its_former_name_resumes(tmp_path):
    run(write_adapter(tmp_path / "old", "model.safetensors"), tmp_path / "trial", rounds=1)
    adapter = write_adapter(tmp_path / "new", "adapters.safetensors")
    assert len(run(adapter, tmp_path / "trial").history) == 2


def test_trial_resumes_from_no_other_model(tmp_path):
    run(INITIAL, tmp_path, rounds=1)
    others = [
        INITIAL | {"bias": np.ones(2)},
        INITIAL | {"bias": np.zeros((1, 2))},
        INITIAL | {"bias": np.zeros(2, np.int64)},
        {name.upper(): array for name, array in INITIAL.items()},
        dict(reversed(INITIAL.items())),
    ]
    for other in others:
        with pytest.raises(UsageError, match="another model"):
            run(other, tmp_path)


def test_trial_resumes_from_no_other_config(tmp_path):
    run(write_adapter(tmp_path / "old", "adapters.safetensors"), tmp_path / "trial", rounds=1)
    changed = write_adapter(tmp_path / "new", "adapters.safetensors", '{"num_layers": 2}')
    with pytest.raises(UsageError, match="another model"):
        run(changed, tmp_path / "trial")
