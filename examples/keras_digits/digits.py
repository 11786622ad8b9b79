"""Federate a Keras classifier of handwritten digits, and save it as ``digits.keras``."""

import keras
import numpy as np
from sklearn.datasets import load_digits

from gradsharding.keras import load_aggregate
from gradsharding.trials import Site, simulate

pixels, labels = load_digits(return_X_y=True)
pixels = pixels.astype("float32")
public, held_out, private = np.split(np.random.default_rng(0).permutation(len(labels)), [200, 560])


def build() -> keras.Model:
    return keras.Sequential(
        [
            keras.Input((64,)),
            # One mean and variance for all pixels, because some pixels are almost always blank.
            keras.layers.Normalization(axis=None, name="scaling"),
            keras.layers.Dense(32, activation="relu"),
            keras.layers.Dense(10, activation="softmax", name="head"),
        ]
    )


def train(weights: dict[str, np.ndarray], site: Site) -> tuple[keras.Model, int, dict[str, float]]:
    keras.utils.set_random_seed(int(site.rng.integers(2**32)))
    own = private[site.index :: site.count]  # at a real site, load your own data here
    model = build()
    load_aggregate(model, weights)
    model.compile(keras.optimizers.Adam(0.01), "sparse_categorical_crossentropy")
    history = model.fit(pixels[own], labels[own], epochs=2, verbose=0).history
    return model, len(own), {"loss": history["loss"][-1]}


def initial_model() -> keras.Model:
    keras.utils.set_random_seed(0)
    model = build()
    model.get_layer("scaling").adapt(pixels[public])
    return model


if __name__ == "__main__":
    model = initial_model()
    trial = simulate(model, train=train, sites=3, rounds=3, overwrite=True)
    load_aggregate(model, trial.model)
    model.save("digits.keras")

    scores = keras.saving.load_model("digits.keras").predict(pixels[held_out], verbose=0)
    print(f"accuracy of digits.keras: {np.mean(scores.argmax(axis=1) == labels[held_out]):.0%}")
