"""Define the tensor names and shapes of the benchmark models.

ResNet-18 and VGG-16 are torchvision's with ten classes and without buffers, which matches the paper's parameter
counts (11,181,642 and 134,301,514). As in the paper, intermediate sizes are multiples of ResNet-18. All of the paper's
models are F32.
"""

from dataclasses import dataclass, replace
from functools import cache
from math import prod

CLASSES = 10
ELEMENT_BYTES = {"F32": 4, "BF16": 2}


@dataclass(frozen=True, slots=True)
class Layout:
    """A model's name, and the name and shape of each tensor in storage order."""

    name: str
    tensors: tuple[tuple[str, tuple[int, ...]], ...]
    dtype: str = "F32"

    @property
    def elements(self) -> int:
        """Return the total number of elements."""
        return sum(prod(shape) for _, shape in self.tensors)

    @property
    def size(self) -> int:
        """Return the size of the elements in bytes."""
        return ELEMENT_BYTES[self.dtype] * self.elements

    @property
    def mebibytes(self) -> int:
        """Return the size in whole MiB."""
        return round(self.size / 2**20)


def resnet18() -> Layout:
    """ResNet-18 with ten classes: 62 tensors, 43 MiB."""
    tensors: list[tuple[str, tuple[int, ...]]] = [
        ("conv1.weight", (64, 3, 7, 7)),
        *_norm("bn1", 64),
    ]
    width = 64
    for stage, wider in enumerate((64, 128, 256, 512), start=1):
        for block in range(2):
            name = f"layer{stage}.{block}"
            tensors += [
                (f"{name}.conv1.weight", (wider, width, 3, 3)),
                *_norm(f"{name}.bn1", wider),
            ]
            tensors += [
                (f"{name}.conv2.weight", (wider, wider, 3, 3)),
                *_norm(f"{name}.bn2", wider),
            ]
            if width != wider:
                tensors.append((f"{name}.downsample.0.weight", (wider, width, 1, 1)))
                tensors += _norm(f"{name}.downsample.1", wider)
            width = wider
    tensors += [("fc.weight", (CLASSES, 512)), ("fc.bias", (CLASSES,))]
    return Layout("ResNet-18", tuple(tensors))


def vgg16() -> Layout:
    """VGG-16 with ten classes: 32 tensors, 512 MiB, of which one tensor takes 392 MiB."""
    tensors: list[tuple[str, tuple[int, ...]]] = []
    channels, position = 3, 0
    for wider in (64, 64, 0, 128, 128, 0, 256, 256, 256, 0, 512, 512, 512, 0, 512, 512, 512, 0):
        if not wider:  # A pooling layer has an index but no parameters.
            position += 1
            continue
        name = f"features.{position}"
        tensors += [(f"{name}.weight", (wider, channels, 3, 3)), (f"{name}.bias", (wider,))]
        channels, position = wider, position + 2
    for number, (outputs, inputs) in {
        0: (4096, 512 * 7 * 7),
        3: (4096, 4096),
        6: (CLASSES, 4096),
    }.items():
        name = f"classifier.{number}"
        tensors += [(f"{name}.weight", (outputs, inputs)), (f"{name}.bias", (outputs,))]
    return Layout("VGG-16", tuple(tensors))


def decoder(layers: int, width: int = 6144, inner: int = 16_384, words: int = 32_000) -> Layout:
    """Return a Llama-style decoder. 55 layers take 100 GB in F32."""
    tensors: list[tuple[str, tuple[int, ...]]] = [("model.embed_tokens.weight", (words, width))]
    for layer in range(layers):
        name = f"model.layers.{layer}"
        tensors += [(f"{name}.self_attn.{p}_proj.weight", (width, width)) for p in "qkvo"]
        tensors += [(f"{name}.mlp.{p}_proj.weight", (inner, width)) for p in ("gate", "up")]
        tensors += [(f"{name}.mlp.down_proj.weight", (width, inner))]
        tensors += [(f"{name}.{n}_layernorm.weight", (width,)) for n in ("input", "post_attention")]
    tensors += [("model.norm.weight", (width,)), ("lm_head.weight", (words, width))]
    return Layout(f"Decoder of {layers} layers", tuple(tensors))


def bf16_decoder() -> Layout:
    """Return a small Llama-style decoder in BF16: 75 tensors, 65 MiB."""
    return replace(decoder(8, 512, 1408, 8000), name="BF16 decoder", dtype="BF16")


def gpt2_large() -> Layout:
    """GPT-2 Large, as the paper sized it: 436 tensors, 2,953 MiB. The output layer shares the
    embedding's weights."""
    width, words, context = 1280, 50_257, 1024
    tensors: list[tuple[str, tuple[int, ...]]] = [
        ("wte.weight", (words, width)),
        ("wpe.weight", (context, width)),
    ]
    for layer in range(36):
        name = f"h.{layer}"
        tensors += _norm(f"{name}.ln_1", width)
        for part, inputs, outputs in (
            ("attn.c_attn", width, 3 * width),
            ("attn.c_proj", width, width),
            ("mlp.c_fc", width, 4 * width),
            ("mlp.c_proj", 4 * width, width),
        ):
            tensors += [
                (f"{name}.{part}.weight", (inputs, outputs)),
                (f"{name}.{part}.bias", (outputs,)),
            ]
        tensors += _norm(f"{name}.ln_2", width)
    return Layout("GPT-2 Large", (*tensors, *_norm("ln_f", width)))


def five_gigabytes() -> Layout:
    """The paper's synthetic model: 5,120 MiB, here in 40 tensors."""
    return Layout("synthetic 5 GB", tuple((f"blocks.{n}.weight", (8192, 4096)) for n in range(40)))


@cache
def compared_models() -> dict[str, Layout]:
    """Return all models of the comparisons by name."""
    models = (resnet18(), vgg16(), gpt2_large(), five_gigabytes(), bf16_decoder())
    return {layout.name: layout for layout in models}


def uniform(mebibytes: int) -> Layout:
    """Return a model made of 16 MiB layers. The last one holds the remainder."""
    sizes = (min(16, mebibytes - start) for start in range(0, mebibytes, 16))
    layers = tuple((f"layer{n}", (128 * size, 2048)) for n, size in enumerate(sizes))
    return Layout(f"{mebibytes} MiB", layers)


def small(elements: int = 300_000) -> Layout:
    """Return a two-tensor model of about ``elements`` elements."""
    return Layout(
        "small", (("weight", (elements // 3, 3)), ("bias", (elements - elements // 3 * 3 + 1,)))
    )


def _norm(name: str, channels: int) -> list[tuple[str, tuple[int, ...]]]:
    return [(f"{name}.weight", (channels,)), (f"{name}.bias", (channels,))]
