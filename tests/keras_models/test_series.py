"""Keras sites in real series and trials, and the guide and example as a user would run them."""

import re
import runpy
import shutil
from types import SimpleNamespace

import keras
import numpy as np
import pytest
from keras_models import keras_site
from support.tutorials import ROOT, run_page

from gradsharding.client import load
from gradsharding.keras import load_aggregate, save_update
from gradsharding.trials import simulate

pytestmark = [
    pytest.mark.server,
    pytest.mark.timeout(900),
    pytest.mark.filterwarnings("ignore::DeprecationWarning"),
]

SITES = keras_site.EXAMPLES
GUIDE = "docs/guides/keras.md"
INIT = "gradsharding init initial.safetensors s3://federation/keras/ --rounds 2"
PLAIN = f"{INIT} --members jax,torch,tensorflow"
NOISE = f"""\
{PLAIN}
export GRADSHARDING_NOISE_SECRET={"5a" * 32}
python - <<'END'
import yaml
series = yaml.safe_load(open("series.yaml"))
aggregation = series["spec"]["template"]["aggregation"]
aggregation.update(weighting="Uniform", clipping=dict(maxNorm=10), noise=dict(multiplier=0.001))
with open("series.yaml", "w") as file:
    yaml.safe_dump(series, file)
END
"""
SECURE = f"""\
key() {{ echo $1=$(gradsharding keygen -o $1.key); }}
{INIT} --secure --members $(key jax),$(key torch),$(key tensorflow)
roster=$(gradsharding roster series.yaml | awk '$1 == "fingerprint" {{print $2}}')
"""


@pytest.fixture
def initial(tmp_path):
    keras.utils.set_random_seed(0)
    model = keras_site.build()
    model.get_layer("scaling").adapt(keras_site.data("jax")[0])
    save_update(model, tmp_path / "initial.safetensors", num_examples=None)
    return model


def run_series(folder, setup, *, backend="jax", options=""):
    """Let the three sites join, and return the final model."""
    shutil.copy(keras_site.__file__, folder)
    (folder / "page.md").write_text(f"""\
[Start a local store](../quickstart.md#start-a-store)
```sh
{setup}
gradsharding invite series.yaml --all
gradsharding run series.yaml & jobs=$!
for site in jax torch tensorflow; do
  KERAS_BACKEND={backend} gradsharding join --urls $site.json --function keras_site.py:train {options} &
  jobs="$jobs $!"
done
for job in $jobs; do wait $job; done
kill $store
```
""")
    run_page(folder / "page.md", folder)
    model = keras_site.build()
    load_aggregate(model, folder / "jax/model.safetensors")
    return model


def assert_equals_plain_loop(final, model, counts, tolerance):
    for _ in range(2):
        start = model.get_weights()
        trained = []
        for name in SITES:
            model.set_weights(start)
            keras_site.fit(model, name)
            trained.append(model.get_weights())
        model.set_weights([np.average(arrays, 0, counts) for arrays in zip(*trained, strict=True)])
    x, _ = keras_site.data("torch")
    np.testing.assert_allclose(final.predict(x, verbose=0), model(x), atol=tolerance)
    for actual, wanted in zip(final.get_weights(), model.get_weights(), strict=True):
        np.testing.assert_allclose(actual, wanted, atol=tolerance, rtol=1e-6)


def test_sites_on_three_backends_equal_a_plain_loop(tmp_path, initial):
    final = run_series(tmp_path, PLAIN, backend="$site")
    assert_equals_plain_loop(final, initial, list(SITES.values()), 1e-5)


def test_secure_series_equals_a_plain_loop(tmp_path, initial):
    final = run_series(tmp_path, SECURE, options="--identity $site.key --roster $roster")
    assert_equals_plain_loop(final, initial, [1, 1, 1], 1e-4)


def test_noise_spares_the_statistics(tmp_path, initial):
    final = run_series(tmp_path, NOISE)
    for actual, before in zip(final.weights, initial.weights, strict=True):
        assert np.array_equal(actual.numpy(), before.numpy()) != before.trainable, before.path


def test_trial_with_an_optimizer_and_compression_keeps_the_normalization(tmp_path, initial):
    def train(weights, site):
        model, count = keras_site.train(weights, site)
        if site.name == "torch":  # a site whose statistics move, which FedAdam must not step
            mean = model.get_layer("scaling").weights[0]
            mean.assign(mean + 10)
        return model, count

    trial = simulate(
        initial,
        train=train,
        sites=list(SITES),
        rounds=2,
        method="FedAdam",
        compression="Int8",
        workers=0,
        directory=tmp_path / "trial",
    )
    before = load(tmp_path / "initial.safetensors")
    assert load(trial.model)["scaling/mean"] == pytest.approx(before["scaling/mean"] + 2 * 3)
    load_aggregate(initial, trial.model)


def python_blocks():
    return re.findall(r"(?ms)^```python\n(.*?)^```", (ROOT / GUIDE).read_text())


def test_guide_ends_with_a_keras_file(tmp_path):
    (tmp_path / "study.py").write_text(python_blocks()[0])
    assert "97" in run_page(GUIDE, tmp_path).splitlines()
    model = keras.saving.load_model(tmp_path / "final.keras")
    assert model.predict(np.array([[60, 41]]), verbose=0).item() == pytest.approx(101, abs=0.5)


def test_kept_model_of_the_guide_carries_nothing_over(tmp_path):
    build = """
def build():
    model = keras.Sequential([keras.Input((4,)), keras.layers.Dropout(0.5), keras.layers.Dense(1)])
    model.compile("adam", "mse")
    return model
"""
    study, kept = python_blocks()
    (tmp_path / "study.py").write_text(study + build + kept)
    program = SimpleNamespace(**runpy.run_path(str(tmp_path / "study.py")))
    weights = load(save_update(program.build(), tmp_path / "a.safetensors", num_examples=None))

    def trained(seed):
        model = program.fresh_model(weights, SimpleNamespace(rng=np.random.default_rng(seed)))
        model.fit(*keras_site.data("jax"), epochs=3, shuffle=False, verbose=0)
        return model.get_weights()[0].tolist()

    first, other, again = map(trained, (1, 2, 1))
    assert first == again != other


def test_example_reaches_its_accuracy(tmp_path):
    shutil.copy(ROOT / "examples/keras_digits/digits.py", tmp_path)
    page = "examples/keras_digits/README.md"
    promised, reached = (
        int(re.search(r"digits\.keras: (\d+)%", text)[1])
        for text in ((ROOT / page).read_text(), run_page(page, tmp_path))
    )
    assert reached == pytest.approx(promised, abs=2)
