"""Define the tensors and files of four published checkpoints, in BF16. No I/O.

The names and shapes follow from each model's ``config.json``. Files are filled in order up to a
size, as Hugging Face does, which gives the published number of files. The two mixtures of experts
are published in FP8: here they have no scales, and their routers' biases are BF16 too.
"""

import json
from dataclasses import dataclass
from functools import cached_property
from math import prod
from typing import Any

from harness.layouts import ELEMENT_BYTES, Layout

INDEX = "model.safetensors.index.json"
LLAMA_70B_LAYERS = 80
_GB = 10**9
_MOE_WIDTH = 7168

Header = dict[str, Any]
"""The entries of a safetensors header, by tensor name."""
_Tensors = list[tuple[str, tuple[int, ...]]]


@dataclass(frozen=True)
class Checkpoint:
    """A model that is saved as a folder of safetensors files.

    For the same model in other files, use ``dataclasses.replace`` on ``max_file_bytes``.
    """

    layout: Layout
    max_file_bytes: int = 5 * _GB

    @cached_property
    def files(self) -> dict[str, Header]:
        """Return each file's header, by the file's name."""
        dtype = self.layout.dtype
        headers: list[Header] = []
        position = 0
        for name, shape in self.layout.tensors:
            size = prod(shape) * ELEMENT_BYTES[dtype]
            if not headers or position + size > self.max_file_bytes:
                headers.append({})
                position = 0
            offsets = [position, position + size]
            headers[-1][name] = {"dtype": dtype, "shape": list(shape), "data_offsets": offsets}
            position += size
        return {
            f"model-{number:05}-of-{len(headers):05}.safetensors": header
            for number, header in enumerate(headers, start=1)
        }

    @cached_property
    def weight_map(self) -> dict[str, str]:
        """Return each tensor's file."""
        return {name: file for file, header in self.files.items() for name in header}

    def index(self, num_examples: int) -> bytes:
        """Return the contents of a site's ``INDEX``."""
        metadata = {"total_size": self.layout.size, "num_examples": num_examples}
        return json.dumps({"metadata": metadata, "weight_map": self.weight_map}).encode()


def file_start(header: Header) -> bytes:
    """Return the bytes of a safetensors file before its first tensor."""
    entries = {"__metadata__": {"format": "pt"}, **header}
    text = json.dumps(entries, separators=(",", ":")).encode()
    text += b" " * (-len(text) % 8)
    return len(text).to_bytes(8, "little") + text


def data_bytes(header: Header) -> int:
    """Return the size of a file's tensors."""
    return max(int(entry["data_offsets"][1]) for entry in header.values())


def llama_70b(layers: int = LLAMA_70B_LAYERS) -> Checkpoint:
    """Llama 3.1 70B: 141 GB, 723 tensors, 30 files."""
    return Checkpoint(_llama("Llama 70B", layers, width=8192, inner=28_672))


def llama_405b() -> Checkpoint:
    """Llama 3.1 405B: 812 GB, 1,137 tensors, 191 files."""
    return Checkpoint(_llama("Llama 405B", 126, width=16_384, inner=53_248))


def deepseek_v3() -> Checkpoint:
    """DeepSeek-V3, with its layer for multi-token prediction: 1.4 TB, 46,183 tensors, 163 files."""
    words, heads, experts = 129_280, 128, 256
    tensors = _mixture_of_experts(words, heads, experts, dense_layers=3)
    name = "model.layers.61"
    tensors += _latent_attention(name, heads)
    tensors += _experts(f"{name}.mlp", experts)
    tensors += _layer_norms(name, _MOE_WIDTH)
    tensors += [
        (f"{name}.embed_tokens.weight", (words, _MOE_WIDTH)),
        (f"{name}.enorm.weight", (_MOE_WIDTH,)),
        (f"{name}.hnorm.weight", (_MOE_WIDTH,)),
        (f"{name}.eh_proj.weight", (_MOE_WIDTH, 2 * _MOE_WIDTH)),
        (f"{name}.shared_head.norm.weight", (_MOE_WIDTH,)),
        (f"{name}.shared_head.head.weight", (words, _MOE_WIDTH)),
    ]
    return Checkpoint(Layout("DeepSeek-V3", tuple(tensors), "BF16"), 8_450_000_000)


def kimi_k2() -> Checkpoint:
    """Kimi-K2: 2.1 TB, 69,975 tensors, 61 files."""
    tensors = _mixture_of_experts(words=163_840, heads=64, experts=384, dense_layers=1)
    return Checkpoint(Layout("Kimi-K2", tuple(tensors), "BF16"), 34 * _GB)


def _llama(model: str, layers: int, width: int, inner: int) -> Layout:
    words = 128_256
    key_width = 8 * 128  # Groups of query heads share eight heads of keys and values.
    tensors: _Tensors = [("model.embed_tokens.weight", (words, width))]
    for layer in range(layers):
        name = f"model.layers.{layer}"
        tensors += [
            (f"{name}.self_attn.q_proj.weight", (width, width)),
            (f"{name}.self_attn.k_proj.weight", (key_width, width)),
            (f"{name}.self_attn.v_proj.weight", (key_width, width)),
            (f"{name}.self_attn.o_proj.weight", (width, width)),
        ]
        tensors += _mlp(f"{name}.mlp", width, inner)
        tensors += _layer_norms(name, width)
    tensors += [("model.norm.weight", (width,)), ("lm_head.weight", (words, width))]
    return Layout(model, tuple(tensors), "BF16")


def _mixture_of_experts(words: int, heads: int, experts: int, dense_layers: int) -> _Tensors:
    """Return DeepSeek-V3's architecture, which Kimi-K2 shares."""
    tensors: _Tensors = [("model.embed_tokens.weight", (words, _MOE_WIDTH))]
    for layer in range(61):
        name = f"model.layers.{layer}"
        tensors += _latent_attention(name, heads)
        if layer < dense_layers:
            tensors += _mlp(f"{name}.mlp", _MOE_WIDTH, 18_432)
        else:
            tensors += _experts(f"{name}.mlp", experts)
        tensors += _layer_norms(name, _MOE_WIDTH)
    tensors += [("model.norm.weight", (_MOE_WIDTH,)), ("lm_head.weight", (words, _MOE_WIDTH))]
    return tensors


def _latent_attention(layer: str, heads: int) -> _Tensors:
    query_rank, key_rank, head_width, rotary_width = 1536, 512, 128, 64
    name = f"{layer}.self_attn"
    return [
        (f"{name}.q_a_proj.weight", (query_rank, _MOE_WIDTH)),
        (f"{name}.q_a_layernorm.weight", (query_rank,)),
        (f"{name}.q_b_proj.weight", (heads * (head_width + rotary_width), query_rank)),
        (f"{name}.kv_a_proj_with_mqa.weight", (key_rank + rotary_width, _MOE_WIDTH)),
        (f"{name}.kv_a_layernorm.weight", (key_rank,)),
        (f"{name}.kv_b_proj.weight", (heads * 2 * head_width, key_rank)),
        (f"{name}.o_proj.weight", (_MOE_WIDTH, heads * head_width)),
    ]


def _experts(name: str, count: int) -> _Tensors:
    inner = 2048
    tensors: _Tensors = [
        (f"{name}.gate.weight", (count, _MOE_WIDTH)),
        (f"{name}.gate.e_score_correction_bias", (count,)),
    ]
    tensors += _mlp(f"{name}.shared_experts", _MOE_WIDTH, inner)
    for expert in range(count):
        tensors += _mlp(f"{name}.experts.{expert}", _MOE_WIDTH, inner)
    return tensors


def _mlp(name: str, width: int, inner: int) -> _Tensors:
    return [
        (f"{name}.gate_proj.weight", (inner, width)),
        (f"{name}.up_proj.weight", (inner, width)),
        (f"{name}.down_proj.weight", (width, inner)),
    ]


def _layer_norms(layer: str, width: int) -> _Tensors:
    return [
        (f"{layer}.input_layernorm.weight", (width,)),
        (f"{layer}.post_attention_layernorm.weight", (width,)),
    ]
