"""A Keras model with each kind of name that ``gradsharding.keras`` gives to a tensor."""

from compatibility.frozen import HERE

SAVE = """
import sys
sys.path += sys.argv[2:]
from compatibility.keras_names import trained_model
from gradsharding.keras import save_update
save_update(trained_model(), sys.argv[1], num_examples=1)
"""


def new_model():
    import keras
    from keras import layers

    class Block(layers.Layer):
        def build(self, shape):
            self.steps = [layers.Dense(4), layers.Dense(4)]
            for step in self.steps:
                step.build(shape)
            self.scale = self.add_weight(shape=(4,))
            self.seen = self.add_weight(shape=(4,), trainable=False)

        def call(self, x):
            return self.steps[1](self.steps[0](x)) * self.scale + self.seen

    unnamed = [layers.Normalization(), layers.Dense(4), layers.BatchNormalization(), Block()]
    adapted = layers.Dense(4, lora_rank=2, lora_alpha=8)  # which has a checksum
    return keras.Sequential([keras.Input((4,)), *unnamed, adapted, layers.Dense(1, name="head")])


def trained_model():
    """Give each variable another value, so that two which swap their names are noticed."""
    import numpy as np

    model = new_model()
    for number, variable in enumerate(model.weights, 1):
        variable.assign(np.full(variable.shape, number))
    return model


def record(release, keras_packages):
    file = release.scratch / "keras.safetensors"
    done = release.execute("-c", SAVE, file, HERE.parent, keras_packages, KERAS_BACKEND="jax")
    assert done.returncode == 0, done.stderr
    return {file.name: file.read_bytes()}
