"""A site's training, which gives the same result on every backend up to rounding."""

import keras
import numpy as np

from gradsharding.keras import load_aggregate

EXAMPLES = {"jax": 20, "torch": 30, "tensorflow": 50}
"""By the name of the site."""


def data(name):
    x = np.random.default_rng(EXAMPLES[name]).normal(50, 10, (EXAMPLES[name], 4)).astype("f4")
    return x, x[:, :1] / 50


def build():
    inputs = keras.Input((4,))
    scaled = keras.layers.Normalization(name="scaling")(inputs)
    hidden = keras.layers.BatchNormalization(name="bn")(keras.layers.Dense(3)(scaled))
    bins = keras.layers.Discretization([45.0, 55.0], output_mode="count")(inputs)
    features = keras.layers.Concatenate()([hidden, keras.ops.cast(bins, "float32")])
    model = keras.Model(inputs, keras.layers.Dense(1)(features))
    model.compile(keras.optimizers.SGD(0.02), "mse")
    return model


def fit(model, name):
    model.fit(*data(name), batch_size=EXAMPLES[name], epochs=2, shuffle=False, verbose=0)


MODEL = build()


def train(weights, site):
    load_aggregate(MODEL, weights)
    fit(MODEL, site.name)
    return MODEL, EXAMPLES[site.name]
