"""Save and load models. Every backend must pass these tests, so all of them use the same names."""

from importlib.util import find_spec

import keras
import numpy as np
import pytest
from keras import layers

from gradsharding._site.joining.weights import as_arrays
from gradsharding._site.model_files.locating import locate
from gradsharding._tools.trials.python.simulation import _unpacked
from gradsharding.client import load
from gradsharding.errors import ModelWarning, UpdateError
from gradsharding.formats.metadata.buffers import mark_in, marked_buffers
from gradsharding.keras import load_aggregate, save_update

# Keras and its backends use what their own dependencies have deprecated.
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

X = np.random.default_rng(0).normal(50, 10, (16, 4)).astype("f4")
Y = X[:, :1] / 50


@pytest.fixture
def path(tmp_path):
    return tmp_path / "model.safetensors"


def saved(model, path, **options):
    return load(save_update(model, path, num_examples=1, **options))


def stack(*members, shape=(4,), dtype=None):
    return keras.Sequential([keras.Input(shape, dtype=dtype), *members])


def normalized(data=None):
    model = stack(layers.Normalization(), layers.Dense(3), layers.Dense(1, name="head"))
    if data is not None:
        model.layers[0].adapt(data)
    return model


def assert_weights(model, expected):
    for actual, wanted in zip(model.get_weights(), expected, strict=True):
        np.testing.assert_array_equal(actual, wanted)


@keras.saving.register_keras_serializable()
class Block(layers.Layer):
    def build(self, shape):
        self.inner = layers.Dense(4)
        self.inner.build(shape)
        self.scale = self.add_weight(shape=(4,))
        self.seen = self.add_weight(shape=(4,), trainable=False)

    def call(self, x):
        return self.inner(x) * self.scale + self.seen


@keras.saving.register_keras_serializable()
class Blocks(keras.Model):
    def __init__(self, **options):
        super().__init__(**options)
        self.blocks = [Block(), Block()]
        self.head = layers.Dense(1, use_bias=False)

    def build(self, shape):
        for layer in (*self.blocks, self.head):
            layer.build(shape)

    def call(self, x):
        return self.head(self.blocks[1](self.blocks[0](x)))


def subclassed():
    model = Blocks()
    model(X)
    return model


def shared():
    inputs = keras.Input((4,))
    twice = layers.Dense(4, use_bias=False)
    inner = stack(layers.Dropout(0.5), layers.Dense(1, use_bias=False))
    return keras.Model(inputs, inner(twice(twice(inputs))))


def recurrent():
    return stack(layers.Bidirectional(layers.SimpleRNN(2, use_bias=False)), shape=(3, 4))


NAMES = {
    normalized: "Normalization_0/{mean,variance,count} Dense_0/{kernel,bias} head/{kernel,bias}",
    subclassed: "blocks/0/{variable_0,variable_1,inner/kernel,inner/bias} "
    "blocks/1/{variable_0,variable_1,inner/kernel,inner/bias} head/{kernel}",
    shared: "Dense_0/{kernel} Sequential_0/Dense_0/{kernel}",
    recurrent: "Bidirectional_0/forward_layer/cell/{kernel,recurrent_kernel} "
    "Bidirectional_0/backward_layer/cell/{kernel,recurrent_kernel}",
}


@pytest.mark.parametrize("build", NAMES)
def test_names_survive_a_second_build_and_load_model(build, path):
    groups = (group.removesuffix("}").split("{") for group in NAMES[build].split())
    expected = {prefix + leaf for prefix, leaves in groups for leaf in leaves.split(",")}
    first, second = build(), build()
    first.save(path.with_suffix(".keras"))
    for model in (second, keras.saving.load_model(path.with_suffix(".keras")), first):
        assert set(saved(model, path)) == expected
    load_aggregate(second, path)
    assert_weights(second, first.get_weights())


def test_optimizer_metrics_and_seeds_stay_at_the_site(path):
    model = shared()
    model.compile("adam", "mse", metrics=["mae"])
    model.fit(X, Y, verbose=0)
    assert list(as_arrays(model, "the weights")) == [
        "Dense_0/kernel",
        "Sequential_0/Dense_0/kernel",
    ]


def test_statistics_are_marked_but_frozen_kernels_are_not(path):
    model = stack(layers.Normalization(), layers.BatchNormalization(name="bn"), Block(name="own"))
    model.trainable = False
    names = saved(model, path)
    assert marked_buffers(mark_in(locate(path).metadata), names) == {
        "Normalization_0/mean",
        "Normalization_0/variance",
        "bn/moving_mean",
        "bn/moving_variance",
        "own/variable_1",
    }
    assert names["Normalization_0/count"].dtype == np.int64
    weights, mark = _unpacked(model)
    assert (set(weights), mark) == (set(names), mark_in(locate(path).metadata))


@pytest.mark.parametrize("source", [lambda path: path, load], ids=["path", "mapping"])
def test_model_that_has_run_uses_the_loaded_normalization(path, source):
    trained, model = normalized(X), normalized()
    model.compile(keras.optimizers.SGD(0.0), "mse")
    for run in (model.fit, model.evaluate):
        run(X, Y, verbose=0)
    model.predict(X, verbose=0)

    load_aggregate(model, source(save_update(trained, path, num_examples=1)))

    expected = keras.ops.convert_to_numpy(trained(X))
    loss = pytest.approx(np.mean((expected - Y) ** 2), rel=1e-4)
    np.testing.assert_allclose(model.predict(X, verbose=0), expected, atol=1e-5)
    assert model.evaluate(X, Y, verbose=0) == loss
    assert model.fit(X, Y, verbose=0).history["loss"] == [loss]
    compiled = model.train_function
    load_aggregate(model, path)
    assert model.train_function is compiled


def test_unadapted_model_resets_only_a_layer_that_was_loaded_before(path):
    save_update(normalized(), path, num_examples=None)
    own = normalized(X)
    before = own.get_weights()
    with pytest.raises(UpdateError, match=r"Normalization_0.*adapt the initial model"):
        load_aggregate(own, path)
    assert_weights(own, before)

    reused = normalized()
    load_aggregate(reused, path)
    reused.layers[0].adapt(X)
    load_aggregate(reused, path)
    assert not reused.get_weights()[0].any()


def binned(*boundaries):
    return stack(layers.Discretization(list(boundaries)), layers.Embedding(3, 2))


def test_loaded_discretization_keeps_its_bins(path):
    original = binned(45.1, 55.1)
    original.save(path.with_suffix(".keras"))
    model = keras.saving.load_model(path.with_suffix(".keras"))
    load_aggregate(model, save_update(original, path, num_examples=1))
    np.testing.assert_array_equal(*(keras.ops.convert_to_numpy(m(X)) for m in (model, original)))


def with_lora(alpha):
    model = stack(layers.Dense(4))
    model.layers[0].enable_lora(2, lora_alpha=alpha)
    return model


def with_vocabulary(words):
    return stack(layers.IntegerLookup(vocabulary=words), layers.Embedding(4, 2), dtype="int64")


def with_text(text):
    vectorizer = layers.TextVectorization()
    vectorizer.adapt([text])
    return stack(vectorizer, layers.Embedding(5, 2), shape=(1,), dtype="string")


LOOKUPS = [(with_vocabulary, [7, 8, 9], [9, 8, 7]), (with_text, "a a b", "b b a")]


@pytest.mark.parametrize(
    ("build", "same", "other"),
    [
        (lambda edge: binned(1.0, edge), 1000.1, 1000.4),
        (with_lora, 2, 8),
        *(LOOKUPS if find_spec("tensorflow") else []),  # Keras's lookups need it on any backend
    ],
    ids=lambda value: getattr(value, "__name__", ""),
)
def test_weights_with_another_meaning_are_refused_before_any_change(build, same, other, path):
    original, model = build(same), build(other)
    before = model.get_weights()
    for source in (save_update(original, path, num_examples=1), as_arrays(original, "weights")):
        with pytest.raises(UpdateError, match="checksum' differs"):
            load_aggregate(model, source)
    assert_weights(model, before)
    twin = build(same)
    load_aggregate(twin, path)
    assert_weights(twin, original.get_weights())


@pytest.mark.parametrize("source", [lambda path: path, load], ids=["path", "mapping"])
def test_other_shape_is_refused_before_any_change(path, source):
    save_update(stack(layers.Dense(3), layers.Dense(2)), path, num_examples=1)
    model = stack(layers.Dense(3), layers.Dense(1))
    before = model.get_weights()
    with pytest.raises(UpdateError, match="Dense_1/"):
        load_aggregate(model, source(path))
    assert_weights(model, before)


def test_excluded_head_stays(path):
    original, model = normalized(), normalized()
    expected = original.get_weights()[:-2] + model.get_weights()[-2:]
    save_update(original, path, num_examples=1, exclude=["head/*"])
    with pytest.warns(ModelWarning, match="head/bias"):
        load_aggregate(model, path, strict=False)
    assert_weights(model, expected)


def test_delta_in_small_chunks_restores_the_trained_model(path):
    model, trained = normalized(X), normalized(X)
    save_update(model, path, num_examples=None)
    delta = path.with_name("delta.safetensors")
    save_update(trained, delta, num_examples=1, as_delta=path, chunk_bytes=16)
    load_aggregate(model, delta, as_delta=True)
    for actual, wanted in zip(model.get_weights(), trained.get_weights(), strict=True):
        np.testing.assert_allclose(actual, wanted, atol=1e-6)


@pytest.mark.parametrize(
    ("policy", "stored"), [("mixed_float16", "float32"), ("bfloat16", "bfloat16")]
)
def test_precision_is_that_of_the_variables(path, policy, stored):
    original, model = (stack(layers.Dense(3, dtype=policy)) for _ in range(2))
    assert saved(original, path)["Dense_0/kernel"].dtype.name == stored
    load_aggregate(model, path)
    assert_weights(model, original.get_weights())


def test_callback_saves_in_the_middle_of_fit(path):
    model = normalized(X)
    model.compile("sgd", "mse")
    saver = keras.callbacks.LambdaCallback(
        on_train_batch_end=lambda batch, logs: saved(model, path)
    )
    model.fit(X, Y, batch_size=8, callbacks=[saver], verbose=0)
    np.testing.assert_array_equal(load(path)["head/kernel"], model.get_weights()[-2])


@pytest.mark.parametrize("hook", ["on_train_begin", "on_epoch_begin", "on_train_batch_begin"])
def test_callback_loads_a_normalization_in_the_middle_of_fit(path, hook):
    trained, model = normalized(X), normalized()
    save_update(trained, path, num_examples=1)
    model.compile(keras.optimizers.SGD(0.0), "mse")
    model.fit(X, Y, validation_data=(X, Y), verbose=0)
    loader = keras.callbacks.LambdaCallback(**{hook: lambda *_, **__: load_aggregate(model, path)})

    history = model.fit(X, Y, validation_data=(X, Y), callbacks=[loader], verbose=0).history

    loss = pytest.approx(np.mean((keras.ops.convert_to_numpy(trained(X)) - Y) ** 2), rel=1e-4)
    assert history == {"loss": [loss], "val_loss": [loss]}


def test_pattern_that_matches_no_variable_is_refused(path):
    model = stack(layers.Embedding(5, 2, name="embedding"), layers.Dense(1), dtype="int32")
    with pytest.raises(UpdateError, match=r"'embedding/\*'.*'Embedding_0/embeddings'"):
        saved(model, path, exclude=["embedding/*"])
    assert not path.exists()

    assert set(saved(model, path, exclude=["Embedding_0/*"])) == {"Dense_0/bias", "Dense_0/kernel"}


def test_generator_of_patterns_is_read_once(path):
    model = stack(layers.Embedding(5, 2), layers.Dense(1), dtype="int32")
    assert set(saved(model, path, exclude=iter(["Dense_0/*"]))) == {"Embedding_0/embeddings"}


def test_only_a_complete_model_is_saved(path):
    for unbuilt in (keras.Sequential([layers.Dense(1)]), layers.Dense(1)):
        with pytest.raises(UpdateError, match="not built"):
            saved(unbuilt, path)
    with pytest.raises(UpdateError, match=r"Keras 3, not builtins\.list"):
        saved(normalized().get_weights(), path)

    class Wrapper(keras.Model):
        def __init__(self):
            super().__init__()
            self.generator = stack(layers.Dense(1, use_bias=False))

    assert list(saved(Wrapper(), path)) == ["generator/Dense_0/kernel"]


def test_model_of_tf_keras_is_refused(path):
    # Like the real one, it has weights and layers, but is no layer of Keras 3.
    members = {"__module__": "tf_keras.src.engine.sequential", "weights": [], "_layers": []}
    legacy = type("Sequential", (), members)()
    with pytest.raises(UpdateError, match="Keras 3, not tf_keras"):
        saved(legacy, path)
    assert not path.exists()
    with pytest.raises(UpdateError, match="Keras 3, not tf_keras"):
        load_aggregate(legacy, {})


if keras.backend.backend() == "torch":
    import torch

    def test_wrapped_module_is_refused_only_if_it_has_buffers(path):
        original, model = (stack(layers.TorchModuleWrapper(torch.nn.Linear(4, 2))) for _ in "ab")
        load_aggregate(model, save_update(original, path, num_examples=1))
        assert_weights(model, original.get_weights())
        with pytest.raises(UpdateError, match="has buffers"):
            saved(layers.TorchModuleWrapper(torch.nn.BatchNorm1d(4)), path)
